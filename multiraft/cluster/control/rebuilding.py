"""Replaces this host's replicas that storage errors have stopped, where the rest of their group works.

If this host has shown that it can run a replica, the stopped member is removed and its data is deleted. The
group keeps a target, so the reconciler then joins a new replica as in any move. Otherwise, and after a
repeated failure, another host takes its place in an ordinary move, which removes the old member last.
So it does for a replica that cannot be made here, because the factory or the old one's `discard` raises.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from multiraft.backoff import pause_after
from multiraft.cluster.control.bulletin import Bulletin
from multiraft.cluster.control.provisioning import propose
from multiraft.cluster.control.voters import Ask
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import (
    committed,
    has_vote_to_keep,
    is_blank,
    is_member,
    is_outdated,
    is_stopped,
    present,
    proposals_applied,
    stamp,
)
from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.planning.layout import HostView, crowding
from multiraft.cluster.planning.notices import ALL_WELL, Room
from multiraft.cluster.planning.placement import choose_hosts
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.causes import causes, is_storage_error
from multiraft.engine.groups.checks import mismatch_reason
from multiraft.engine.groups.group import Group
from multiraft.errors import LaterVersion, StateMachineFailed
from multiraft.logs import get_logger
from multiraft.runtime.library_version import OtherLibrary
from multiraft.types import GroupId, MemberId, Role

WAIT_S: Final = 5.0
WAIT_S_MAX: Final = 600.0
"""Before a stopped replica is replaced: twice as long after each further failure of that group here."""
FORGET_S: Final = 3600.0
"""Failures further apart than this do not add up."""
LOOK_S: Final = 0.5
LOOK_S_MAX: Final = 10.0
"""Between two attempts while the group does not allow it: longer as that goes on."""
MAKE_S_MAX: Final = 60.0
"""Between two attempts to make a replica. It doubles from `LOOK_S`."""
MAKE_TIMES: Final = 4
"""After so many, another host is to have the replica."""
NEEDS_CODE: Final = "it is not rebuilt, because no storage error stopped it"
UNPROVEN: Final = (
    "it keeps its log and vote until its host is seen to run a replica, or another host can take it: "
    "repair and restart the host, or run `multiraft remove` there"
)

log = get_logger("multiraft.cluster")


@attrs.define
class _Failure:
    """The latest of one group."""

    member: MemberId
    times: int
    due: float
    """When its backoff ends."""
    next_at: float
    applied: int | None = None
    """The proposals that this host's running replicas had applied at the first look."""


class Rebuilding:
    """One host's share of the work, which the reconciler schedules."""

    def __init__(self, router: Router, ask: Ask, bulletin: Bulletin) -> None:
        self._router, self._host, self._ask, self._bulletin = router, router.host, ask, bulletin
        self._failures: dict[GroupId, _Failure] = {}
        self._pruned_at = 0.0
        self._counted_at, self._counts = -LOOK_S, (0, 0, 0)
        """This host's running and stopped replicas, and the proposals that the former have applied."""
        self._unmade: dict[GroupId, tuple[int, float]] = {}
        """How often a replica could not be made, and when to try again."""

    def is_excused(self, group: GroupId) -> bool:
        """Whether the replica here is outdated, or replaces one that stopped on any host and has no vote."""
        here, row = self._host.groups.get(group), self._router.table.groups.get(group)
        if here is None or row is None:
            return False
        if _is_outdated(here, row):
            return True
        if here.failed is not None or _votes(here):
            return False
        notices = self._bulletin.notices().values()
        return group in self._failures or any(
            group in each.stopped or group in each.unfit for each in notices
        )

    def rebuilds(self) -> dict[GroupId, list[str]]:
        """See `UpperLayers.rebuilds`. Groups that had to leave count while this host is unfit for them."""
        table, address, found = self._router.table, self._host.address, {}
        own, unfit = table.host(self._host.id), self._bulletin.notices().get(address, ALL_WELL).unfit
        for row in filter(None, map(table.groups.get, {*self._failures, *self._unmade, *unfit})):
            if (here := self._host.groups.get(row.id)) is not None:
                is_down = not (_is_back(here) or _is_outdated(here, row))
            else:
                is_down = row.id in unfit or (own is not None and _is_needed(row, own.number, address))
            if is_down:
                found[row.id] = [each.address for each in row.members if each.role is Role.VOTER]
        return found

    async def attempt(self, group: GroupId, job: Callable[[], Awaitable[str | None]]) -> str | None:
        """Run any job of the reconciler, and note if it could not make the group's replica."""
        reason = self._host.deletion_failure(group) if group not in self._host.groups else None
        try:
            if reason is None:
                return await job()
        except StateMachineFailed as error:
            if error.everywhere or group in self._host.groups:
                raise
            reason = str(error)
        times = self._unmade.get(group, (0, 0.0))[0] + 1
        self._unmade[group] = times, trio.current_time() + pause_after(times, LOOK_S, MAKE_S_MAX)
        self._bulletin.note_unmade(group, reason)
        table = self._router.table
        row, own = table.groups.get(group), table.host(self._host.id)
        if times >= MAKE_TIMES and row is not None and own is not None and own.number in row.target:
            self._bulletin.note_unfit(group)
            failed = sum(group in each.stopped for each in self._bulletin.notices().values())
            target = self._target(row, own.number, repeated=True, is_blocked=True)
            if target != row.target and 2 * failed < len(row.target):  # else the fault is the group's
                await propose(self._router, "plan", [(group, row.target, target)])
        return "its replica is made again later"

    def may_make_at(self, row: GroupRow, own: int) -> float:
        """When to try again, if this host is still to have a replica."""
        if row.id not in self._unmade:
            return 0.0
        return self._unmade[row.id][1] if _is_needed(row, own, self._host.address) else 0.0

    def done(self, group: GroupId) -> None:
        """The group's replica is made, or not wanted here."""
        if self._unmade.pop(group, None):
            self._bulletin.note_unmade(group, None)

    def due_at(self, group: Group) -> float:
        """When to call `retire` for a stopped replica."""
        self.done(group.id)
        now, known = trio.current_time(), self._failures.get(group.id)
        if known is None or known.member != group.member_id:
            times = 1 if known is None or now > known.next_at + FORGET_S else known.times + 1
            due = now + pause_after(times, WAIT_S, WAIT_S_MAX)
            if now > self._pruned_at + FORGET_S:
                kept = (each for each in self._failures.items() if now < each[1].next_at + FORGET_S)
                self._failures, self._pruned_at = dict(kept), now
            known = self._failures[group.id] = _Failure(group.member_id, times, due, due)
            if times > 1:
                self._bulletin.note_unfit(group.id)
        return known.next_at

    async def retire(self, row: GroupRow, group: Group, own: int) -> str | None:
        """Take one step. Returns what the next one waits for; None once the member has left its group."""
        now, known = trio.current_time(), self._failures[group.id]
        known.next_at = now + min(max(LOOK_S, (now - known.due) / 4), LOOK_S_MAX)
        if self._router.settings.paused:
            return "the cluster is paused"
        if any(isinstance(each, LaterVersion) for each in causes(group.failed)):
            return "it is kept for the later version that wrote its data"
        needs_code, has_vote = not is_storage_error(group.failed), has_vote_to_keep(group, row)
        if needs_code:
            self._bulletin.note_unfit(group.id)  # if it is moved away, rebalancing must not bring it back
            if has_vote:
                return NEEDS_CODE
        if reason := mismatch_reason(group):  # this one may be the replica that is right
            return reason
        if not is_blank(group) and stamp(group, row)[0] != row.stamp[0]:
            return "the routing table has another generation of the group"
        # An entry that stopped this replica is at or below its commit index. Until a majority is past that,
        # the entry may stop them too, and removing a member would only lose a replica.
        voters = tuple(each for each in row.members if each.role is Role.VOTER)
        stopped = {address for address, each in self._bulletin.notices().items() if row.id in each.stopped}
        may_run = 2 * sum(each.address not in stopped for each in voters) > len(voters)
        answers = await self._ask(group, voters) if may_run else {}
        if 2 * sum(each.applied >= committed(group) for each in answers.values()) <= len(voters):
            return "it is kept until a majority runs and has applied all that it had"
        # Its vote goes only after that proof: with a bad release or disk, no new replica would take over,
        # and the loss of one more host would outlast the repair of this one.
        is_moving = bool(row.target) and own not in row.target
        may_go = not needs_code and (not has_vote or (not is_moving and await self._can_run(group, known)))
        await self._host.group(DIRECTORY).read_barrier()
        if self._router.table.groups.get(row.id) != row:
            return "the routing table has changed"
        # The target comes first: without one, nothing would delete this replica or make the next.
        target = self._target(row, own, repeated=known.times > 1 or not may_go, is_blocked=not may_go)
        if not may_go and own in target:
            return NEEDS_CODE if needs_code else UNPROVEN
        if not may_go:
            self._bulletin.note_unfit(group.id)
        if target != row.target:
            await propose(self._router, "plan", [(row.id, row.target, target)])
            return "it is being replaced"
        if not may_go:
            return "it is kept until its replacement has caught up"
        # A damaged log may have lost the member's id, and a new learner is not in the table yet.
        lost = {each.id for each in row.members if each.address == self._host.address}
        if row.has(group.member_id) or any(each.lists_us for each in answers.values()):
            lost.add(group.member_id)
        for member in sorted(lost):
            log.warning("rebuilding a stopped replica", group=row.id, reason=str(group.failed))
            await self._router.at_group(row.id, "forget", [member], again=True)
        return "it is being rebuilt" if lost else None

    async def _can_run(self, group: Group, known: _Failure) -> bool:
        """Whether this host has shown that a new replica would work here."""
        if any(isinstance(each, OtherLibrary) for each in causes(group.failed)):
            return True
        now = trio.current_time()
        if now >= self._counted_at + LOOK_S:  # thousands may have stopped at once
            groups = [each for each in self._host.groups.values() if each.id != DIRECTORY]
            running = [*filter(is_member, groups)]
            down = sum(map(is_stopped, groups)) + len(self._unmade)
            self._counted_at, self._counts = now, (len(running), down, sum(map(proposals_applied, running)))
        up, down, total = self._counts
        if down > max(1, up):
            return False
        if (is_restored := await self._host.try_restore(group)) is not None:
            return is_restored
        # Several failures may be those of one disk, which idle replicas have not noticed yet.
        known.applied = total if known.applied is None else min(known.applied, total)
        return total > (known.applied if down > 1 else 0)

    def _target(
        self, row: GroupRow, own: int, *, repeated: bool, is_blocked: bool = False
    ) -> tuple[int, ...]:
        """The group's present hosts. If this one is a bad place, a better one stands in for it.

        If it can have no replica at all, one that shares a zone or machine with another is better.
        """
        table, notices = self._router.table, self._bulletin.by_number()
        members = dict.fromkeys(table.numbers(row.members).values())
        target = row.target or tuple(members)
        if not repeated and notices.get(own, ALL_WELL).room is Room.ENOUGH:
            return target
        stay = [number for number in target if number != own]
        avoided = {number for number, host in table.hosts.items() if self._host.is_silent(host.address)}
        avoided |= {
            number
            for number, each in notices.items()
            if each.room is not Room.ENOUGH or row.id in each.unfit or row.id in each.stopped
        }
        better = choose_hosts(table, len(stay) + 1, avoided | {own}, {}, beside=stay)
        if len(better) != len(target) or better[-1] in {*avoided, own}:
            return target
        if is_blocked or notices.get(own, ALL_WELL).room is Room.NONE:
            return tuple(better)
        sites = {number: HostView(host.zone, host.machine) for number, host in table.hosts.items()}
        return tuple(better) if crowding(sites, better) <= crowding(sites, [*stay, own]) else target


def _is_needed(row: GroupRow, own: int, address: str) -> bool:
    return own in row.target or any(each.address == address for each in row.members)


def _is_outdated(group: Group, row: GroupRow) -> bool:
    return not is_blank(group) and is_outdated(group, row)


def _votes(group: Group) -> bool:
    return is_member(group) and group.members[group.member_id].role is Role.VOTER


def _is_back(group: Group) -> bool:
    """Whether it votes, or works in a group that has no vote left for it."""
    if _votes(group):
        return True
    roles = [each.role for each in present(group)]
    return is_member(group) and group.caught_up and roles.count(Role.VOTER) >= voters_for(len(roles))
