"""Scenes in which a group is taken into another, and hosts, links or power are away. See merge_mutants.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import attrs

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import Thaw, Unite
from multiraft.engine.host.unions import _Ending
from multiraft.engine.membership.merges import Merges
from multiraft.messages import EntryKind, Envelope, Lane, Message, MessageType, Run
from multiraft.testing.simulator.network import Network
from tests.sim.host import SimHost
from tests.sim.members import Unheard
from tests.sim.mutants import replaced
from tests.sim.scenes import _require
from tests.sim.split_scenes import SCENES, SHORT_LOG, _divide, _writes
from tests.sim.splits import FIRST_NEW
from tests.sim.stage import Stage

__all__ = ["SCENES"]

LEFT, RIGHT = 1, 2
STEP_S = 0.0005
"""Hosts of a stage have an answer after two milliseconds, and a disk is done after one."""


@attrs.frozen
class Cast:
    """Three hosts; each leads what it is named after."""

    stage: Stage
    left: SimHost
    right: SimHost
    other: SimHost

    @property
    def all(self) -> tuple[SimHost, SimHost, SimHost]:
        return self.left, self.right, self.other

    def ask(self, left: int = LEFT, right: int = RIGHT) -> None:
        """Have the merge begun where the right group is led."""
        stage, host = self.stage, self.right
        stage.cluster.merges.ask(host, stage.group(host, left), stage.group(host, right))

    def freeze(self) -> None:
        """As `ask`; until each member has that on disk, and its leader does not know yet."""
        before = self.stage.group(self.right, RIGHT).raft.last_index
        self.ask()
        self.stage.until(lambda: all(host.journal.durable[RIGHT].last > before for host in self.all), 0.1)

    def change_left(self) -> None:
        """Have a change made of the left group's members that changes nothing."""
        left = self.stage.group(self.left)
        step = Step(Verb.UPDATE, left.member_id, self.left.address)
        self.stage.cluster.members._change(self.left, left, [step])

    def united(self, *hosts: SimHost, group_id: int = RIGHT) -> bool:
        """Whether nothing of the right group is left there."""
        return all(host.alive and group_id not in host.journal.durable for host in hosts or self.all)

    def writes(self, group_id: int) -> None:
        for host in self.all:
            _writes(self.stage, host, group_id, 20 * self.stage.election_s)

    def goes_on(self) -> None:
        """Whatever came of the merge: it is decided, and what is there takes writes on all hosts."""
        stage = self.stage

        def decided() -> bool:
            groups = [stage.group(host, RIGHT) for host in self.all if RIGHT in _groups(host)]
            settled = [each for each in groups if not each.frozen and each.applied == each.raft.last_index]
            return self.united() or (len(settled) == len(self.all) and stage.at_rest())

        stage.until(decided, 40 * stage.election_s)
        self.writes(LEFT)
        if not self.united():
            self.writes(RIGHT)


def _groups(host: SimHost) -> Any:
    return {} if host.scheduler is None else host.scheduler.groups


def _cast(**changes: Any) -> Cast:
    stage = Stage(**{"groups": 2, **changes})
    stage.until(stage.at_rest)
    left, right = (next(host for host in stage.hosts if stage.leads(host, each)) for each in (LEFT, RIGHT))
    assert left is not right, "leaders are spread"
    (other,) = [host for host in stage.hosts if host not in (left, right)]
    cast = Cast(stage, left, right, other)
    cast.writes(RIGHT)
    return cast


def _propose(stage: Stage, host: SimHost, group_id: int, count: int = 1) -> None:
    for _ in range(count):
        stage.cluster.clients.propose(host, group_id)


def a_group_is_taken_in_while_it_is_used() -> None:
    """Its callers wait for some milliseconds, and are told where it is now. Nothing is left of it."""
    cast = _cast()
    stage = cast.stage
    cast.ask()
    dropped = stage.reads["dropped"]
    for _ in range(20):
        for host in cast.all:
            _propose(stage, host, RIGHT)
        stage.run(STEP_S)
    stage.until(lambda: not stage.cluster.clients.pending, 0.1)
    _require(stage.reads["dropped"] > dropped, "some came too late")
    stage.until(cast.united, stage.election_s)
    cast.writes(LEFT)
    stage.until(
        lambda: stage.at_rest() and not any(stage.group(host).membership.unions for host in cast.all),
        10 * stage.election_s,
    )


def _is_decided(host: SimHost, right: int) -> bool:
    """Whether nobody waits for the group there any more."""
    return right not in _groups(host) or not _groups(host)[right].frozen


def groups_are_taken_in_one_after_the_other() -> None:
    """The left group is still told that the last one is gone on each host. The next one need not wait."""
    stage = Stage()
    a, b, _ = stage.cast()
    for _ in range(4):
        _divide(stage, a)
    stage.run(stage.election_s)
    rights = [group_id for group_id in stage.cluster.group_ids if group_id != LEFT]
    for right in rights:
        stage.group(a, right).raft.transfer_leadership(stage.group(b, right).member_id)
        stage.group(a, right).host.mark_dirty(stage.group(a, right))
    stage.until(lambda: all(stage.leads(b, right) for right in rights))
    for right in rights:
        while right in _groups(b):
            for host in stage.hosts:
                _propose(stage, host, LEFT)
            stage.cluster.merges.ask(b, stage.group(b, LEFT), stage.group(b, right))
            stage.until(lambda: not stage.cluster.members.pending)
            stage.until(partial(_is_decided, b, right), 0.05)
            stage.run(stage.cluster.plan.tick_interval_s)


def a_host_that_lacks_the_freeze_prevents_a_merge() -> None:
    """It is cut off as soon as the leader has found that it answers. It would have to unite what it lacks."""
    cast = _cast()
    stage, right = cast.stage, cast.right
    before = stage.group(right, RIGHT).raft.last_index
    cast.ask()
    stage.until(lambda: stage.group(right, RIGHT).raft.last_index > before, 0.1)
    stage.cut_off(cast.other)
    _propose(stage, right, RIGHT)
    stage.until(lambda: not stage.cluster.clients.pending, 2 * stage.election_s)
    _require(not cast.united(right), "the right group goes on")
    for host in (cast.left, right):
        stage.let_go((cast.other, host), (host, cast.other))
    cast.goes_on()


def a_union_comes_late() -> None:
    """The left group was changed first, and the right one is thawed and written to by then."""
    cast = _cast()
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    version = stage.group(left).membership.version
    cast.change_left()
    stage.run(2 * STEP_S)
    cast.ask()
    log = stage.group(right, RIGHT).raft.log
    index = log.last_index + 1
    stage.until(lambda: RIGHT not in _groups(right) or log.applied > index, 0.5)
    _require(RIGHT in _groups(right), "what comes first decides it")
    _require(log.has_conf_change(index, index), "it was frozen")
    for host in cast.all:
        _writes(stage, host, RIGHT, 0.5)
    unite = Unite(RIGHT, stage.group(right, RIGHT).generation, index, log.term(index), None)
    _ask_late(stage, other, left, LEFT, Change(expected=version, merging=unite))
    for _ in range(20):
        _propose(stage, right, RIGHT)
        stage.run(STEP_S)
    cast.goes_on()


def a_thaw_comes_late() -> None:
    """It is of an attempt that came to nothing. The group is frozen again, and the union is on its way.

    It arrives at different moments between two writes to the right group.
    """
    for steps in range(2, 15, 3):
        _thaw_comes_late(steps)


def _thaw_comes_late(steps: int) -> None:
    cast = _cast()
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    cast.change_left()
    stage.run(2 * STEP_S)
    cast.ask()
    group = stage.group(right, RIGHT)
    before = group.raft.last_index + 1
    stage.until(lambda: group.raft.log.applied > before)
    cast.freeze()
    stage.until(lambda: group.frozen and group.membership.frozen is not None, 0.1)
    stage.hold((right, left))
    _ask_late(stage, other, right, RIGHT, Change(expected=before, merging=Thaw()))
    for step in range(2 * steps + 10):
        if step == steps:
            stage.let_go((right, left))
        _propose(stage, right, RIGHT)
        stage.run(STEP_S)
    cast.goes_on()


def _ask_late(stage: Stage, asker: SimHost, leader: SimHost, group_id: int, change: Change) -> None:
    """The leader gets a change that another member has asked for long ago."""
    group, there = stage.group(asker, group_id), stage.group(leader, group_id)
    assert asker.scheduler is not None
    assert leader.scheduler is not None
    requests = asker.scheduler._requests
    requests._sequence += 1  # or what it proposes later would pass for a copy
    payload, sequence = change.conf_change().encode(), requests._sequence - 1
    run = Run.of([payload], EntryKind.CONF_CHANGE_V2, origin=group.member_id, sequence=sequence)
    asked = Message(MessageType.PROP, there.member_id, group.member_id, there.raft.term, runs=[run])
    leader.scheduler.receive(asker.hello, Lane.BULK, [(group_id, there.generation, asked)])


def a_leader_whose_left_member_lags_decides_nothing() -> None:
    """The right group has a new leader, on a host that has not heard of the version that the freeze names."""
    cast = _cast()
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    stage.hold((left, other))
    stage.change(left, Step(Verb.UPDATE, stage.group(left).member_id, left.address))
    stage.until(lambda: stage.group(right).membership.version == stage.group(left).membership.version, 0.5)
    cast.freeze()
    stage.hold((right, left))
    stage.group(right, RIGHT).raft.transfer_leadership(stage.group(other, RIGHT).member_id)
    stage.group(right, RIGHT).host.mark_dirty(stage.group(right, RIGHT))
    stage.until(lambda: stage.leads(other, RIGHT), 0.5)
    _propose(stage, other, RIGHT)
    stage.run(0.05)
    stage.let_go((right, left), (left, other))
    for _ in range(20):
        _propose(stage, other, RIGHT)
        stage.run(STEP_S)
    cast.goes_on()


@contextmanager
def _frozen_in_vain(cast: Cast) -> Iterator[None]:
    """The left group was changed first. Nothing of it gets to the right leader's host, and all else does."""
    stage, real = cast.stage, Network.send

    def send(self: Network, source: SimHost, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        rest = [item for item in items if address != cast.right.address or item[0] != LEFT]
        return not rest or real(self, source, address, lane, rest)

    with replaced(Network, "send", send):
        cast.change_left()
        stage.run(2 * STEP_S)
        cast.freeze()
        stage.until(lambda: stage.group(cast.right, RIGHT).membership.frozen is not None, 0.1)
        yield


def a_leader_that_hears_nothing_of_the_left_group_hands_over() -> None:
    """Only the others see what came of it. Until one of them leads, the group has business."""
    cast = _cast()
    stage, right = cast.stage, cast.right
    group = stage.group(right, RIGHT)
    with _frozen_in_vain(cast):
        rested = stage.world.run_until(stage.world.now + 1.5 * stage.election_s, lambda: group.at_rest)
        _require(not rested, "the leader of a frozen group does not rest")
        assert group.frozen
        stage.until(lambda: not group.frozen, stage.election_s)
        _require(not stage.leads(right, RIGHT), "another one has thawed it")
        cast.writes(RIGHT)
    stage.break_lane(cast.left, right, Lane.BULK)  # as with any stream that has lost something
    cast.goes_on()


def a_leader_without_the_left_group_hands_over_sooner() -> None:
    """Its member of that is deleted while the right group is frozen. It need not wait for it to catch up."""
    cast = _cast()
    stage, right = cast.stage, cast.right
    group = stage.group(right, RIGHT)
    with _frozen_in_vain(cast):
        stage.cluster.invariants.forget(right, LEFT)
        right.registry.remove_group(LEFT, Unheard())
    stage.until(lambda: not group.frozen, 1.5 * stage.election_s)
    _require(not stage.leads(right, RIGHT), "another one has thawed it")
    cast.writes(RIGHT)


def two_hosts_miss_a_union() -> None:
    """Only the left leader has carried it out. The others get its state as a snapshot, and would be a
    majority of the right group."""
    cast = _cast(**SHORT_LOG)
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    cast.ask()
    last = stage.group(left).raft.last_index
    stage.until(lambda: stage.group(left).raft.last_index > last, 0.1)
    stage.cut_off(other)
    stage.until(lambda: RIGHT not in _groups(left), 0.1)
    stage.cut_off(right)
    _require(RIGHT in _groups(right), "it has the union in its log, and no more")
    stage.until(lambda: cast.united(left), stage.election_s)
    stage.let_go((left, other), (other, left))
    for _ in range(20):
        _writes(stage, left, LEFT, 20 * stage.election_s)
    stage.until(lambda: stage.group(left).raft.first_index > stage.group(right).raft.last_index)
    stage.let_go((right, left), (left, right), (right, other), (other, right))
    for _ in range(40):
        for host in (right, other):
            _propose(stage, host, RIGHT)
        stage.run(0.1)
    stage.until(cast.united, 10 * stage.election_s)
    cast.writes(LEFT)


def _only_the_left_leader_unites(cast: Cast) -> None:
    """The others hear it no more from then on, and are a majority of the right group."""
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    last = stage.group(left).raft.last_index
    cast.ask()
    stage.until(lambda: stage.group(left).raft.last_index > last, 0.1)
    stage.hold((left, right))
    stage.until(lambda: other.journal.durable[LEFT].last > last, 0.1)
    stage.hold((left, other))
    stage.until(lambda: RIGHT not in _groups(left), 0.1)


def two_hosts_hear_late_of_a_union() -> None:
    """Their programs read and write for some heartbeat intervals. However long it takes, they wait."""
    cast = _cast()
    stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
    _only_the_left_leader_unites(cast)
    for host in (right, other):
        stage.cluster.clients.read(host, RIGHT)
        _propose(stage, host, RIGHT)
    stage.run(stage.election_s / 2)
    _require(len(stage.cluster.clients.pending) == 4, "nobody was answered")
    stage.let_go((left, right), (left, other))
    stage.until(lambda: cast.united() and not stage.cluster.clients.pending, stage.election_s)
    cast.writes(LEFT)


def right_members_are_back_after_a_restart() -> None:
    """Power fails when the left state is durable, and nothing of the right group is deleted. It is empty now.

    A start ends it before its first pass, so that no other rule is ever asked. Here that is put off, as the
    model allows: the group elects a leader, and is asked for writes and for snapshots.
    """
    cast = _cast(durable="lazy")
    stage = cast.stage
    with replaced(_Ending, "delete", lambda _: None):
        cast.ask()
        stage.until(lambda: all(stage.group(host).membership.unions for host in cast.all))
        stage.run(stage.election_s)
        for host in cast.all:
            host.stop(power_lost=True)
    with replaced(Merges, "look", lambda *_: None):
        for host in cast.all:
            host.restart()
    stage.until(lambda: all(stage.group(host, RIGHT).membership.frozen for host in cast.all))
    stage.until(lambda: any(stage.leads(host, RIGHT) for host in cast.all))
    for host in cast.all:
        _propose(stage, host, RIGHT)
        stage.group(host, RIGHT).host.want_snapshot(stage.group(host, RIGHT), None)
    stage.run(stage.election_s)
    for host in cast.all:
        stage.restart(host)
    stage.until(cast.united)
    cast.writes(LEFT)


def a_snapshot_takes_a_host_over_a_union_and_a_split() -> None:
    """It has the freeze, and is cut off before the union. Its right member ends, and the new one is made."""
    for durable in ("memory", "lazy", "batch"):
        cast = _cast(**SHORT_LOG, durable=durable)
        stage, left, right, other = cast.stage, cast.left, cast.right, cast.other
        cast.ask()
        last = stage.group(left).raft.last_index
        stage.until(lambda: stage.group(left).raft.last_index > last, 0.1)  # noqa: B023 - called at once
        stage.cut_off(other)
        stage.until(partial(cast.united, left, right), 2 * stage.election_s)
        half = _divide(stage, left)
        for _ in range(20):
            _writes(stage, left, LEFT, 20 * stage.election_s)
        _require(stage.group(left).raft.first_index > stage.group(other).raft.last_index, "it has to jump")
        _require(RIGHT in _groups(other), "it knows of no union")
        stage.let_go((other, left), (left, other), (other, right), (right, other))
        stage.until(cast.united, 20 * stage.election_s)
        cast.writes(LEFT)
        cast.writes(half)


def what_waits_for_a_leader_comes_behind_a_freeze() -> None:
    """The leader dies with the freeze in all logs. The next one has proposals, and cannot know of it yet.

    One host hears that the freeze is committed, by the left group's log, and nothing of what is behind it.
    """
    cast = _cast()
    stage, right, other = cast.stage, cast.right, cast.other
    cast.freeze()
    right.stop(power_lost=False)
    right.restart()
    for host in (cast.left, right):
        stage.group(host, RIGHT).raft.election_timeout += 100
    stage.until(lambda: not stage.group(other, RIGHT).raft.leader, 5 * stage.election_s)
    _propose(stage, other, RIGHT, 3)
    stage.until(lambda: stage.leads(other, RIGHT), 5 * stage.election_s)
    last = stage.group(other, RIGHT).raft.last_index
    stage.until(lambda: right.journal.durable[RIGHT].last >= last, 0.5)
    stage.hold((other, right))
    stage.run(0.02)
    stage.let_go((other, right))
    cast.goes_on()


def _at_each_step(act: Callable[[Cast], None], steps: int, **changes: Any) -> Iterator[Cast]:
    """A merge in which something happens after so many half milliseconds."""
    for step in range(steps):
        cast = _cast(**changes)
        cast.ask()
        cast.stage.run(step * STEP_S)
        act(cast)
        yield cast
        cast.goes_on()


def the_leader_of_the_right_group_dies_at_each_step() -> None:
    for cast in _at_each_step(lambda cast: cast.right.stop(power_lost=True), 20):
        _propose(cast.stage, cast.other, RIGHT)
        cast.stage.run(0.01)
        cast.right.restart()


def the_left_group_changes_at_each_step() -> None:
    for cast in _at_each_step(Cast.change_left, 20):
        _propose(cast.stage, cast.right, RIGHT, 3)


def all_hosts_lose_power_at_each_step() -> None:
    for durable in ("memory", "lazy"):
        for cast in _at_each_step(lambda _: None, 14, durable=durable):
            cast.stage.run(0.002)
            for host in cast.all:
                host.stop(power_lost=True)
            for host in cast.all:
                host.restart()


def a_half_that_was_taken_in_is_not_made_again() -> None:
    """All hosts start again, and the log of the group that it was split off still has the split."""
    cast = _cast()
    stage = cast.stage
    half = _divide(stage, cast.left)
    stage.until(lambda: not any(stage.group(host).membership.halves for host in cast.all))
    leader = next(host for host in cast.all if stage.leads(host, half))
    stage.cluster.merges.ask(leader, stage.group(leader, RIGHT), stage.group(leader, half))
    stage.until(lambda: cast.united(group_id=half))
    for host in cast.all:
        host.stop(power_lost=True)
    for host in cast.all:
        host.restart()
    cast.writes(LEFT)
    _require(not any(half in _groups(host) for host in cast.all), "it is in another group")


def a_host_hears_of_the_union_first() -> None:
    """It has all of the right group on disk, and does not know that the last of it is committed."""
    cast = _cast()
    stage, right, other = cast.stage, cast.right, cast.other
    last = stage.group(right, RIGHT).raft.last_index
    _propose(stage, right, RIGHT, 3)
    stage.until(lambda: stage.group(right, RIGHT).raft.last_index > last)
    cast.freeze()
    stage.hold((right, other))
    stage.until(lambda: RIGHT not in _groups(other), stage.election_s)
    stage.let_go((right, other))
    cast.goes_on()


def a_half_is_taken_back_and_power_fails() -> None:
    """At every third operation on the disk. Each is for `test_power_is_cut_at_each_step_of_a_merge`."""
    for operations in range(0, 40, 3):
        power_is_cut_while_a_half_is_taken_back(operations, "memory")


def power_is_cut_while_a_half_is_taken_back(operations: int, durable: str, *, blocking: bool = False) -> bool:
    """After so many operations on a host's disk since the merge was asked for. Its log has the split as well.

    Returns whether it had nothing of the right group any more by then.
    """
    stage = Stage(durable=durable, blocking=blocking)
    a, _, c = stage.cast()
    stage.write(a)
    half = _divide(stage, a)
    _require(half == FIRST_NEW, "it is the first")
    for host in stage.hosts:
        _writes(stage, host, half)
    stage.until(lambda: not any(stage.group(host).membership.halves for host in stage.hosts))
    leader = next(host for host in stage.hosts if stage.leads(host, half))
    stage.cluster.merges.ask(leader, stage.group(leader), stage.group(leader, half))
    stage.cut_power(c, operations)
    stage.until(lambda: not c.alive or half not in c.journal.durable, 20 * stage.election_s)
    stage.run(0.01)
    through = c.alive
    if not through:
        stage.run(0.05)
    c.disk_failing, c.files.fault = False, None
    c.restart()
    for host in stage.hosts:
        _writes(stage, host, 1, 20 * stage.election_s)
    merged = half in stage.cluster.merges.merged
    if merged:
        stage.until(
            lambda: all(half not in host.journal.durable for host in stage.hosts), 20 * stage.election_s
        )
    else:
        for host in stage.hosts:
            _writes(stage, host, half, 20 * stage.election_s)
    stage.until(lambda: len({host.machines[1].state for host in stage.hosts}) == 1)
    return through and merged


def reports_of_a_merge_count_until_they_are_applied() -> None:
    """Each host reports that it has deleted the right group, when no call is pending any more."""
    cast = _cast()
    stage, left = cast.stage, cast.stage.group(cast.left)
    cast.ask()
    stage.until(lambda: bool(left.membership.unions and left.raft.uncommitted_bytes))
    stage.cluster._look_for_leftovers(stage.world.now + stage.election_s)
    _require(not left.raft.uncommitted_bytes, "the room is given back")


def entries_behind_a_refused_union_are_applied() -> None:
    """They are committed together with it, and no later entry comes to their aid."""
    cast = _cast()
    stage, left = cast.stage, cast.stage.group(cast.left)
    stage.hold((cast.left, cast.other))
    unite = Unite(RIGHT, stage.group(cast.left, RIGHT).generation, 1, 1, None)
    stale = Change(expected=left.membership.version + 1, merging=unite).conf_change()
    left.host.mark_dirty(left)
    left.raft.propose(Run.of([stale.encode()], kind=EntryKind.CONF_CHANGE_V2))
    stage.write(cast.left)
    stage.let_go((cast.left, cast.other))
    stage.until(lambda: stage.group(cast.other).applied == left.applied, stage.election_s)


def a_host_that_was_removed_while_away_keeps_its_frozen_replica() -> None:
    """It never sees the union, and joining the left group again does not tell it. A warning does."""
    cast = _cast()
    stage, away = cast.stage, cast.other
    member = stage.group(away).member_id
    cast.freeze()
    stage.run(4 * STEP_S)
    away.stop(power_lost=False)
    stage.until(lambda: cast.united(cast.left, cast.right))
    _require(not stage.cluster.merges.all_gone(), "a member that is away has yet to delete it")
    stage.run(4 * stage.election_s)  # the leader waits for a member that has answered lately
    stage.change(cast.left, Step(Verb.REMOVE, member))
    away.restart()
    stage.until(lambda: away.scheduler is not None and stage.group(away).removed is not None)
    stage.cluster.invariants.forget(away, LEFT)
    away.registry.remove_group(LEFT, Unheard())
    stage.run(stage.election_s)
    stage.add(cast.left, away)
    _require(RIGHT in away.journal.durable and stage.cluster.merges.all_gone(), "it is for people to delete")


SCENES |= {
    name: scene
    for name, scene in list(globals().items())
    if callable(scene)
    and getattr(scene, "__module__", "") == __name__
    and not (name.startswith("_") or scene in (Cast, power_is_cut_while_a_half_is_taken_back))
}
