"""How the hosts of a store that is here get a directory, when the first other host wants to join them.

A cluster that nobody joins needs none. Who founds it is said once, in the first group's log: so a host that
is dead meanwhile keeps nobody waiting, and no two are ever founded. The founders are the members of that
group that answer then. A founder is known by its data folder: one that has lost it has forgotten what it
promised, and waits for its folder or for `--join`. Those that did not answer join like any other host.

A group that was restored from a backup has them in its state as well: those of the cluster that it was taken
of. To join that cluster would be to put the old state in the place of its groups. So founders count only in
the generation of the group in which they were said.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.bootstrap.dismissal import dismiss
from multiraft.cluster.bootstrap.join import DirectoryRequest
from multiraft.cluster.bootstrap.registration import was_given_up
from multiraft.cluster.bootstrap.state import FOUNDED, MEMBERS, SAID_IN, BootstrapState, number_in
from multiraft.cluster.cluster import Cluster
from multiraft.cluster.control.reconciler import propose
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import is_blank, is_damaged, is_member, present
from multiraft.cluster.model.partition import FIRST_GROUP
from multiraft.cluster.model.site import Site
from multiraft.engine.groups.group import Group
from multiraft.engine.host.asking import ask_each
from multiraft.engine.host.host import Host
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.tasks import run_each
from multiraft.types import RANDOM_ID_MAX, Member, Role

CALL: Final = "kv-founders"
LOOK_S: Final = 1.0
"""Between two looks whether the founders are known. Then each host has the directory soon."""
ANSWER_S: Final = 2.0
TOLD_AT_ONCE: Final = 64
"""Groups that are told where their host has moved."""

log = get_logger("multiraft.kv")


class DirectoryFounding:
    """One host's part in it."""

    def __init__(
        self, cluster: Cluster, site: Site, state: BootstrapState, request: DirectoryRequest
    ) -> None:
        self._cluster, self._host, self._site = cluster, cluster.host, site
        self._state, self._request = state, request
        request.waits = "waiting for the other hosts"
        self._host.answer(CALL, self._asked)

    async def run(self) -> None:
        """Wait until somebody wants to join, anywhere, then have the directory here."""
        try:
            while (group := self._host.groups.get(DIRECTORY)) is None or is_blank(group):
                if group is not None and is_damaged(group):
                    return  # see rejoin.py
                try:
                    founders = await self._known()
                    if founders is not None:
                        await self._have(founders)
                        continue
                except HostClosed:
                    raise
                except MultiraftError as error:
                    self._request.waits = str(error)
                if self._request.made.is_set():
                    await trio.sleep(LOOK_S)
                else:
                    with trio.move_on_after(LOOK_S):
                        await self._request.made.wait()
            await self._name_all()
        except HostClosed:
            pass

    async def _known(self) -> bytes | None:
        """Who founds it. None: nobody has wanted one yet."""
        group = self._host.groups.get(FIRST_GROUP)
        if group is None or not is_member(group):
            return await self._told_by_others()
        founders = self._founders(group)
        if founders is None and group.leader is None:
            founders = await self._told_by_others()  # the group may have left all hosts that it knows here
        if founders is None and self._request.made.is_set():
            answers = await self._ask({each.address for each in present(group) if each.role is Role.VOTER})
            # Another host's founders may have been applied meanwhile. `_proposed` would take them for those
            # of another cluster and replace them, and there would be two directories.
            known = self._founders(group) or next((said for _, said in answers.values() if said), None)
            founders = known or await self._state.propose_founders(group, self._proposed(group, answers))
        return founders

    def _proposed(self, group: Group, answers: Mapping[str, tuple[int, bytes | None]]) -> bytes:
        """See state.py. Of each member: its id, its address, and the host's id."""
        hosts = {address: id_ for address, (id_, _) in answers.items()} | {self._host.address: self._host.id}
        members = [[place, address, id_] for place, (address, id_) in enumerate(sorted(hosts.items()), 1)]
        before = self._state.founders(group)  # another cluster's, if any
        instead_of = 0 if before is None else number_in(before, FOUNDED)
        founders = [random.SystemRandom().randint(1, RANDOM_ID_MAX), members]
        return cbor2.dumps(founders) + cbor2.dumps([group.generation, instead_of])

    async def _told_by_others(self) -> bytes | None:
        """The first group does not tell this host: it is not here, or has no leader."""
        if not self._host.groups:
            self._request.waits = "this host has no groups yet"
        hosts = {each.address for group in self._host.groups.values() for each in present(group)}
        for _, founders in (await self._ask(hosts, wanted=self._request.made.is_set())).values():
            if founders is not None:
                return founders
        return None

    async def _ask(
        self, addresses: set[str], *, wanted: bool = False
    ) -> Mapping[str, tuple[int, bytes | None]]:
        """The id of each host there that answers, and what it knows of the founders."""
        self._host.check_open()
        return await ask_each(self._host, addresses - {self._host.address}, CALL, wanted, ANSWER_S)

    async def _asked(self, body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        if cbor.loads(body):
            self._request.made.set()
        group = self._host.groups.get(FIRST_GROUP)
        known = None if group is None or not is_member(group) else self._founders(group)
        if known is None and self._cluster.router.has_table:
            # The first group has left this host. Who asks is none of these founders, and so joins by it.
            known = cbor2.dumps([0, [[0, self._host.address, self._host.id]]])
        return cbor2.dumps([self._host.id, known])

    async def _name_all(self) -> None:
        """Have the table know all hosts, as others have to take over the copies of dead ones.

        The founders may have ended before that was done, so each start looks again. A member that is behind
        may list hosts that have left for good: it waits.
        """
        while True:
            group = self._host.groups.get(FIRST_GROUP)
            if group is None or not is_member(group):
                return
            listed = {each.address for each in present(group)}
            missing = sorted(listed - self._cluster.router.table.places().keys())
            if group.caught_up:
                if not missing:
                    return
                try:
                    await propose(self._cluster.router, "expect", missing)
                except HostClosed:
                    raise
                except MultiraftError as error:
                    log.info("the directory group does not list all hosts yet", reason=str(error))
            await trio.sleep(LOOK_S)

    async def _have(self, founders: bytes) -> None:
        """Be a founder, or else join them."""
        generation, rows = cbor.loads(founders)
        # After a repair of its log a founder may have forgotten its votes, so it joins like any other host.
        may_found = len(rows) == 1 or not self._host.upper.engine.was_repaired()
        if may_found and any(id_ == self._host.id for _, _, id_ in rows):
            members: Sequence[Member] = [Member(member, address) for member, address, _ in rows]
            if self._host.upper.engine.was_repaired():
                await self._host.create_group(DIRECTORY)  # under a new member id
            else:
                await self._host.create_groups({DIRECTORY: members}, generation=generation)
            log.info("created the directory group")
            return
        if any(group.meta.forgotten for group in self._host.groups.values()):
            # Its volume may not be mounted. To join would remove the host that is on it.
            raise MultiraftError("this host has lost its data directory")
        others = [address for _, address, _ in rows]
        if await was_given_up(self._host, others):
            dismiss(self._host)
            await trio.sleep_forever()  # it never gets there
        # Where an earlier version named them, this may be a backup's state: they look whether they know it.
        ours = number_in(founders, SAID_IN) is not None
        await self._cluster.enter(others, self._site, ours=ours)

    def _founders(self, group: Group) -> bytes | None:
        """What the first group says of them. None: nothing, or it has the word of another cluster."""
        founders = self._state.founders(group)
        if founders is None:
            return None
        said_in = number_in(founders, SAID_IN)
        if said_in is None:
            # An earlier version named them. Who has a restored group for itself was no founder. In the
            # founders' cluster such a host would have had the directory before the group.
            alone = [each.address for each in present(group)] == [self._host.address]
            strange = alone and all(id_ != self._host.id for _, _, id_ in cbor.loads(founders)[MEMBERS])
        else:
            strange = said_in not in (group.generation, *group.meta.former)
        return None if strange else founders


async def say_address(host: Host) -> None:
    """Have the groups that this host has for itself list it where it is now.

    A host that joins goes by those lists, and a store that began on a loopback address has to move before
    another machine can join it. Once there is a directory, that tells them.
    """
    alone = (group for group in host.groups.values() if is_member(group) and len(present(group)) == 1)
    moved = [group for group in alone if group.members[group.member_id].address != host.address]

    async def tell(group: Group) -> None:
        try:
            await group.update_member(group.member_id, address=host.address)
        except MultiraftError as error:
            log.warning("a group still has this host's old address", group=group.id, reason=str(error))

    await run_each(tell, moved, at_once=TOLD_AT_ONCE)
