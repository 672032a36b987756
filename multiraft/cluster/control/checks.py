"""A cluster's periodic consistency checks, and the replacement of the replicas that a check removed."""

from __future__ import annotations

from contextlib import suppress
from typing import Final
from zlib import crc32

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.control.provisioning import propose
from multiraft.cluster.control.voters import Ask
from multiraft.cluster.machine.standing import is_blank, is_member, leads, present, stamp
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.checks import has_hook, is_inconsistent
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import as_keeper
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.types import GroupId, Member, Role

REJOIN: Final = "check-rejoin"
WAKEUPS: Final = 96
"""Per interval."""
PAUSE_S: Final = 0.1
"""After each range, and after each MiB of one."""
RETRY_S: Final = 0.5
GIVE_UP_S: Final = 3600.0
"""A host that has not rejoined by then is left to the operator."""

log = get_logger("multiraft.cluster")


def is_due(group: GroupId, interval_s: float, since_s: float, now_s: float) -> bool:
    """Each group has a fixed time within the interval, so no schedule has to be stored."""
    offset_s = crc32(group.to_bytes(8)) / (1 << 32) * interval_s
    return (now_s - offset_s) // interval_s > (since_s - offset_s) // interval_s


class Checker:
    """The task of one host."""

    def __init__(self, router: Router, ask: Ask) -> None:
        self._router, self._host, self._ask = router, router.host, ask
        self._host.answer(REJOIN, self._rejoin)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._replace_removed)
            if self._host.config.check_interval_s:
                await self._check_periodically(self._host.config.check_interval_s)

    async def _check_periodically(self, interval_s: float) -> None:
        host = self._host
        now_s = host.now_ms() / 1000
        while True:
            await trio.sleep(max(1.0, interval_s / WAKEUPS))
            since_s, now_s = now_s, host.now_ms() / 1000
            for group in [each for each in host.leading if is_due(each.id, interval_s, since_s, now_s)]:
                if has_hook(group.machine) and len(present(group)) > 1:
                    with suppress(MultiraftError):  # it was merged meanwhile, or the host is closing
                        await self._check(group)
                    await trio.sleep(PAUSE_S)

    async def _check(self, group: Group) -> None:
        settings = self._router.table.settings
        repair = settings is None or not settings.paused
        result = await self._host.checks.run(group.id, repair, None, PAUSE_S)
        reason = result.reason or next((each.reason for each in result.replicas if each.reason), None)
        if result.verdict == "incomplete":
            log.warning("a consistency check was incomplete", group=group.id, reason=reason)
        elif result.verdict == "mismatch" and not result.removed:
            log.error("replicas differ and were not repaired", group=group.id, reason=reason)

    async def _replace_removed(self) -> None:
        """Every remaining replica has the list on disk, so any later leader continues the work."""
        replicas = self._host.checks.replicas
        while True:
            replicas.replacing = trio.Event()
            groups = [each for each in self._host.groups.values() if each.meta.replacing]
            deadline = trio.current_time() + GIVE_UP_S
            while groups and not replicas.replacing.is_set():
                await trio.sleep(RETRY_S)
                groups = [each for each in groups if each.meta.replacing and is_member(each)]
                for group in groups:
                    with suppress(MultiraftError), trio.move_on_after(self._host.config.leader_wait_s):
                        await self._replace(group, deadline)
            await replicas.replacing.wait()

    async def _replace(self, group: Group, deadline: float) -> None:
        if is_inconsistent(group):
            return
        members, table = present(group), self._router.table
        addresses = {each.address for each in members}
        missing = [each for each in group.meta.suspects if each.address not in addresses]
        row = table.groups.get(group.id)
        if not missing or (row is not None and row.target):  # the reconciler restores a target
            await self._host.checks.replicas.forget(group)
        elif trio.current_time() > deadline:
            log.warning("gave up rebuilding a removed replica", group=group.id, host=missing[0].address)
            await self._host.checks.replicas.forget(group)
        elif leads(group) and self._router.has_table:
            await propose(self._router, "target", group.id, [*table.numbers([*members, *missing]).values()])
        elif leads(group):
            await self._invite(group, missing)

    async def _invite(self, group: Group, missing: list[Member]) -> None:
        """Without a directory group, removed replicas are rebuilt on their own hosts."""
        voters = tuple(each for each in present(group) if each.role is Role.VOTER)
        answers = await self._ask(group, voters)
        # A voter that does not durably know of the removal may still need the removed member's vote.
        if sum(each.version >= stamp(group)[1] for each in answers.values()) < len(voters):
            return
        for member in sorted(missing, key=lambda each: self._host.is_silent(each.address)):
            request = [group.id, member.id, self._host.address, member.role is Role.LEARNER]
            await self._host.call(member.address, REJOIN, cbor2.dumps(request))

    async def _rejoin(self, body: bytes) -> bytes:
        group_id, removed, via, is_learner = cbor.loads(body)
        host = self._host
        group = host.groups.get(group_id)
        try:
            with as_keeper(), suppress(HostClosed):
                if group is not None and group.member_id == removed:
                    await host.remove_group(group_id)
                elif group is not None and not is_blank(group):
                    return b""
                with trio.move_on_after(host.config.leader_wait_s):
                    await host.join_group(group_id, via, role=Role.LEARNER if is_learner else Role.STAGING)
        except MultiraftError as error:
            log.warning("could not rebuild a removed replica yet", group=group_id, reason=str(error))
        return b""
