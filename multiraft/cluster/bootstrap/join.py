"""Both sides of joining: a new host asks to be added to the routing table, and a member adds it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.bootstrap.homes import STRANGE, Home, belongs
from multiraft.cluster.bootstrap.identity import ANSWER_S, RUNS, check_alike, tell_which
from multiraft.cluster.bootstrap.registration import answer_hosts, is_known_at, put_host
from multiraft.cluster.control.addresses import awaits_folder, awaits_lists, unmet_partners
from multiraft.cluster.control.reconciler import Reconciler
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import is_blank, is_damaged, own_groups, present
from multiraft.cluster.model.site import Site
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.host_state import as_keeper
from multiraft.errors import (
    ConfigError,
    HostClosed,
    HostUnreachable,
    MembershipRejected,
    MultiraftError,
    NoLeader,
    OutcomeUnknown,
)
from multiraft.logs import get_logger
from multiraft.runtime.tasks import run_each
from multiraft.types import GroupId, Role

JOIN: Final = "cluster-join"
TOLD: Final = "it was told to begin a cluster, and is about to"
"""Part of the protocol: hosts of every release compare this text, so that only one of them bootstraps."""
JOIN_S: Final = 5.0
"""How long one address may take to let a host in, before the next is asked."""
PAUSE_S: Final = 0.25
PAUSE_TIMES: Final = 4
PAUSE_S_MAX: Final = 5.0
"""After a slow refusal a host waits so many times as long, up to this. Many that ask would overload the one
that is to let them in."""

log = get_logger("multiraft.cluster")


@attrs.define
class DirectoryRequest:
    """Asks a cluster that started from a list of peers to create its directory group."""

    made: trio.Event = attrs.Factory(trio.Event)
    waits: str | None = None
    """What the creation is waiting for. None: this host takes no part in it."""


class Joining:
    """The part of `Cluster` that joins a cluster and admits other hosts."""

    def __init__(
        self, router: Router, reconciler: Reconciler, runs: str, home: Home, request: DirectoryRequest | None
    ) -> None:
        self.host, self.router, self.reconciler = router.host, router, reconciler
        self.runs, self.home, self.directory_request = runs, home, request
        self.may_begin = False
        """Whether this host creates a new cluster if no other host admits it."""
        self.host.answer(JOIN, self._let_in)
        self.wanted: Callable[[], str] = self._request_directory
        answer_hosts(router)
        tell_which(self.host, runs)

    def _request_directory(self) -> str:
        """Ask for the directory group to be created. Returns why this host does not have it yet."""
        request = self.directory_request
        if request is None or request.waits is None:
            how = "`multiraft cluster init`" if request is None else "--peers"
            return f"this host is not in a cluster itself yet; bootstrap one with {how}"
        request.made.set()
        return f"the cluster is creating its directory group: {request.waits}"

    async def _let_in(self, body: bytes) -> bytes:
        """A host wants to be in the table."""
        id_, address, empty, groups, *site = cbor.loads(body)  # as `_enter_by` made it
        if empty and awaits_folder(self.host, self.router.table, id_, address) is not None:
            await run_each(self._meet, unmet_partners(self.host, self.router.table, address), ANSWER_S)
        group = self.host.groups.get(DIRECTORY)
        if not belongs(self.router, id_, address, groups):
            return cbor2.dumps(STRANGE)
        if group is None or is_blank(group):
            return cbor2.dumps(TOLD if self.may_begin else self.wanted())
        if empty and (reason := awaits_lists(group, self.router.table, address)) is not None:
            return cbor2.dumps(reason)
        if empty and (reason := awaits_folder(self.host, self.router.table, id_, address)) is not None:
            return cbor2.dumps(reason)
        try:
            if empty:
                for member in present(group):
                    if member.address == address and (empty is True or member.id != empty):
                        await self.reconciler.forget(group, [member.id])
            return cbor2.dumps(await put_host(self.router, id_, address, *site))
        except MultiraftError as error:
            return cbor2.dumps(str(error))

    async def _meet(self, address: str) -> None:
        with suppress(MultiraftError):
            await self.host.call(address, RUNS, b"")

    async def enter(
        self,
        join: Sequence[str],
        site: Site,
        tell: Callable[[str], None] = lambda _: None,
        *,
        ours: bool = False,
    ) -> bool:
        """Come to be in the cluster's table, and have it here. Asks until somebody lets this host in.

        Args:
            join: Whom to ask.
            site: Where this host stands.
            tell: Called with what keeps it outside.
            ours: It is known that the groups here are the cluster's.

        Returns:
            False: none of them did, and this host was told to begin a cluster (`multiraft cluster init`).

        Raises:
            ClusterMismatch: One of the addresses is of another cluster, or of another program.
        """
        said: dict[str, str] = {}
        others = [address for address in join if address != self.host.address]
        if not others:
            raise ConfigError("join", "names this host alone, which is in no cluster")
        while True:
            # Two that are told at once must not both begin. Each asks the others after it was told, so one
            # at least hears of the other. That one does not begin, and the higher id gives way.
            told, began = self.may_begin, trio.current_time()
            for address in others:
                reason = await self._enter_by(address, site, [] if ours else own_groups(self.host))
                if reason is None:
                    return True
                if reason.endswith(TOLD):
                    told = False
                    self.may_begin &= self.host.id < self.host.met(address)
                if reason != said.get(address):
                    said[address] = reason
                    tell(f"it is not in the cluster yet: {reason}")
                    log.warning("not in the cluster yet", by=address, reason=reason)
            if told:
                return False
            await trio.sleep(min(PAUSE_S_MAX, max(PAUSE_S, PAUSE_TIMES * (trio.current_time() - began))))

    async def enter_again(self, address: str, site: Site) -> str | None:
        """For a host whose log was repaired: get a new replica of the directory. Returns why not, if so."""
        # That host may be of another cluster, or have removed this one.
        if not await is_known_at(self.host, address):
            return f"{address} does not confirm that this host is in its cluster"
        return await self._enter_by(address, site, [])

    async def _enter_by(self, address: str, site: Site, groups: Sequence[tuple[GroupId, int]]) -> str | None:
        """Why not, if so."""
        host = self.host
        known = host.groups.get(DIRECTORY)
        # Members that were at this address before have to leave the directory. Whoever lets this host in may
        # not know of all of them yet: it is told again until the directory is here. This host's own stays.
        empty = known is None or is_damaged(known) or (is_blank(known) and known.member_id)
        body = cbor2.dumps([host.id, host.address, empty, groups, *attrs.astuple(site)])
        with trio.move_on_after(JOIN_S + host.config.leader_wait_s):
            try:
                label = await check_alike(host, self.runs, address)
                answer = cbor.loads(await host.call(address, JOIN, body))
                if isinstance(answer, str):
                    return f"{address}: {answer}"
                with as_keeper():  # an earlier try may have come so far that the directory is at work here
                    # Only after that answer: it shows that the others have a quorum without this replica.
                    if known is not None and is_damaged(known) and host.groups.get(DIRECTORY) is known:
                        log.warning("rebuilding a stopped replica", group=DIRECTORY, reason=str(known.failed))
                        await host.remove_group(DIRECTORY)
                    await host.join_group(DIRECTORY, address, role=Role.LEARNER)
            except (HostClosed, ConfigError):
                raise
            except (HostUnreachable, MembershipRejected, NoLeader, OutcomeUnknown) as error:
                return str(error)  # to be asked twice does no harm
            own = host.upper.label.with_names_of(label)
            library = own.library or label.library
            host.upper.attach_label(
                attrs.evolve(own, library=library, restored=own.restored or label.restored)
            )
            return None
        return f"{address} does not answer"
