"""Scenes in which a group divides, and a host or its power is away. See scenes.py and split_mutants.py."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from typing import Any

from multiraft.engine.groups.members import Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.raft.core import RaftRole
from multiraft.interfaces import SnapshotOffer
from multiraft.messages import Lane, Message, MessageType
from multiraft.testing.simulator.network import Network
from multiraft.types import Role
from tests.sim.address_scenes import SCENES
from tests.sim.host import SimHost
from tests.sim.machines import Chain
from tests.sim.members import Unheard
from tests.sim.mutants import replaced
from tests.sim.scenes import _require
from tests.sim.splits import FIRST_NEW
from tests.sim.stage import Stage

__all__ = ["SCENES"]

NEW = FIRST_NEW
"""The id of the first group that a scene splits off."""

SHORT_LOG: dict[str, Any] = {"snapshot_interval_entries": 7, "snapshot_keep_entries": 0}


def _split(stage: Stage, host: SimHost, group_id: int = 1) -> int:
    return stage.cluster.splits.ask(host, stage.group(host, group_id))


def _divide(stage: Stage, host: SimHost, group_id: int = 1) -> int:
    """As often as it takes: a leader refuses while it waits for what came of the split before."""
    members = stage.cluster.members
    while True:
        new = _split(stage, host, group_id)
        stage.until(lambda: not members.pending)
        stage.run(0.1)
        if _has(host, new):
            return new


def _has(host: SimHost, group_id: int = NEW) -> bool:
    return host.scheduler is not None and group_id in host.scheduler.groups


def _writes(stage: Stage, host: SimHost, group_id: int = NEW, within_s: float = 10.0) -> None:
    """The group takes a proposal there, if not the first one."""
    before, clients = stage.reads["done"], stage.cluster.clients
    stage.until(lambda: _has(host, group_id), within_s)

    def done() -> bool:
        if stage.reads["done"] == before and not clients.pending:
            clients.propose(host, group_id)
        return stage.reads["done"] > before

    stage.until(done, within_s)


def a_new_half_is_led_at_once_by_whoever_leads_the_old_one() -> None:
    """It has what the new one needs first, so nobody waits for an election timeout. Nor for the next beat,
    to hear that the split is committed: the old group is at rest, and has nothing else to say."""
    stage = Stage()
    a, b, c = stage.cast()
    _split(stage, a)
    stage.until(lambda: all(map(_has, (a, b, c))) and stage.group(a, NEW).raft.commit_to_current_term(), 0.03)
    for host in (a, b, c):
        _writes(stage, host, within_s=0.5)
    # Nothing is remembered of a split that is done everywhere.
    stage.until(
        lambda: stage.at_rest() and not any(stage.group(each).membership.halves for each in (a, b, c))
    )


def only_the_log_of_the_old_group_makes_a_member() -> None:
    """B is asked for its vote in a group that A has and B does not yet. That makes no member there."""
    stage = Stage()
    a, b, c = stage.cast()
    stage.hold((a, b))
    _split(stage, a)
    stage.until(lambda: _has(a) and _has(c))
    new = stage.group(a, NEW)
    vote = Message(MessageType.VOTE, stage.group(b).member_id, a.cluster.member_id(a, NEW), 9, 1, 100)
    assert b.scheduler is not None
    b.scheduler.receive(a.hello, Lane.LIVENESS, [(NEW, new.generation, vote)])
    stage.run(0.05)
    _require(not _has(b), "a message has made no member")
    stage.let_go((a, b))
    stage.until(lambda: _has(b))
    _require(stage.group(b, NEW).log.snapshot_point.index > 0, "it has its part of the state")
    _writes(stage, b)


def a_vote_that_is_asked_for_early_is_given_when_the_half_is_there() -> None:
    """C is down, so A needs B, which is slow to make its half. A would ask again after half a timeout."""
    for pre_vote in (True, False):
        _vote_is_asked_for_early(Stage(pre_vote=pre_vote))


def _vote_is_asked_for_early(stage: Stage) -> None:
    a, b, c = stage.cast()
    c.stop(power_lost=False)
    b.work_stuck_until = stage.world.now + 0.15  # as if its part of the state were large
    _split(stage, a)
    stage.until(lambda: _has(a), 0.05)
    stage.run(0.02)
    # No `Violation`: a planted bug would pass for caught where the scene was not set.
    assert not _has(b), "B has no member to answer"
    assert not stage.leads(a, NEW), "A has asked, and waits"
    beat = Message(MessageType.HEARTBEAT, stage.group(b).member_id, stage.group(a).member_id, 9)
    assert b.scheduler is not None
    b.scheduler.receive(a.hello, Lane.LIVENESS, [(NEW, stage.group(a, NEW).generation, beat)])
    stage.until(lambda: _has(b), 0.2)
    stage.run(0.05)
    _require(stage.group(b, NEW).raft.term < beat.term, "what asks for no vote was dropped")
    _require(stage.leads(a, NEW), "B has answered what it was asked before it had a member")
    _require(stage.group(b, NEW).raft.vote == stage.group(a, NEW).member_id, "it has voted for A")
    _writes(stage, b, within_s=0.5)


def a_member_that_left_is_not_made_again() -> None:
    """B's member of the new half was removed and deleted. Then B starts, and its log still has the split."""
    stage = Stage(durable="lazy")
    a, b, _ = stage.cast()
    _split(stage, a)
    stage.until(lambda: _has(b))
    _writes(stage, a)
    leader = next(host for host in stage.hosts if stage.leads(host, NEW))
    members = stage.cluster.members
    before = members.outcomes["changed"]
    members._change(leader, stage.group(leader, NEW), [Step(Verb.REMOVE, stage.group(b, NEW).member_id)])
    stage.until(lambda: members.outcomes["changed"] > before)
    stage.until(lambda: stage.group(b, NEW).removed is not None, 40 * stage.election_s)
    stage.until(lambda: members._forget(), 60 * stage.election_s)
    stage.until(lambda: not _has(b))
    stage.run(0.1)  # and its log is gone, too
    b.stop(power_lost=True)
    b.restart()
    stage.until(lambda: stage.group(b).applied == stage.group(a).applied)
    stage.run(stage.election_s)
    _require(not _has(b), "who left has forgotten what it promised, and stays away")


def one_lost_disk_loses_no_half() -> None:
    """C is far behind when the group divides, and B is cut off before it hears that the split is committed.

    So of the new half, which is large, there is one copy, at A. C needs a snapshot, and gets it from before
    the split. B is away for so long that it needs one, too. Then A is lost for good.
    """
    stage = Stage(**SHORT_LOG)
    a, b, c = stage.cast()
    stage.cut_off(c)
    for _ in range(20):
        stage.write(a)
    stage.until(lambda: stage.group(a).raft.first_index > 10)
    stage.run(2 * stage.election_s)
    with _never_arrives(NEW):
        before = b.journal.durable[1].last
        _split(stage, a)
        stage.until(lambda: b.journal.durable[1].last > before)
        stage.hold((a, b))
        stage.until(lambda: _has(a))
        stage.cut_off(b)
        _require(not _has(b), "B has the split in its log, and no more")
        stage.group(a).host.want_snapshot(stage.group(a), None)
        stage.run(0.1)
        stage.let_go((a, c), (c, a))
        stage.until(lambda: stage.group(c).applied == stage.group(a).applied, 20 * stage.election_s)
        for _ in range(20):
            _writes(stage, a, 1, 20 * stage.election_s)
        stage.until(lambda: stage.group(c).raft.first_index > stage.group(b).raft.last_index)
        a.stop(power_lost=True)
    stage.let_go((b, c), (c, b))
    for group_id in (1, NEW):
        for host in (b, c):
            _writes(stage, host, group_id, 40 * stage.election_s)


def a_half_gets_the_vote_of_a_member_that_needs_a_snapshot() -> None:
    """C is far behind, and the machines keep no files. A and B commit the split, and one of them is gone."""
    for survivor, restarts in product((0, 1), (False, True)):
        stage = Stage(**SHORT_LOG, durable="batch")
        a, b, c = hosts = stage.cast()
        _require(stage.group(a).machine.snapshot_on_demand, "there are files only on demand")
        c.stop(power_lost=False)
        for _ in range(20):
            stage.write(a)
        stage.run(2 * stage.election_s)
        _require(all(stage.group(each).raft.first_index > 10 for each in (a, b)), "the logs are compacted")
        kept, lost = hosts[survivor], hosts[1 - survivor]
        lost.work_stuck_until = stage.world.now + 1000
        _split(stage, a)
        stage.until(partial(_has, kept))
        lost.stop(power_lost=True)
        if restarts:
            stage.run(stage.election_s / 2)
            kept.stop(power_lost=True)
            kept.restart()
        c.restart()
        for group_id, host in product((1, NEW), (kept, c)):
            _writes(stage, host, group_id, 40 * stage.election_s)


def a_half_of_a_half_gets_the_vote_of_a_member_that_missed_both_splits() -> None:
    """The machines are durable and write files, but a half begins without one."""
    stage = Stage(**SHORT_LOG, durable="batch", seed=3)
    a, b, c = stage.cast()
    _require(not stage.group(a).machine.snapshot_on_demand, "there are files at intervals")
    c.stop(power_lost=False)
    stage.run(2 * stage.election_s)
    half = _divide(stage, a)
    _writes(stage, a, half)
    _require(stage.group(a, half).snapshot_file is None, "it has had none yet")
    for _ in range(20):
        stage.write(a)
    stage.run(2 * stage.election_s)
    _require(all(stage.group(each).raft.first_index > 10 for each in (a, b)), "C cannot replay the split")
    _both_go_on_after_a_loss(stage, half, kept=a, lost=b)


def a_half_gets_the_vote_of_a_member_that_missed_an_addition() -> None:
    """Only the leader has taken a snapshot for the new learner. The file of B is too old to be sent."""
    stage = Stage(**SHORT_LOG, spare_hosts=1, change_every_s=1.0)
    a, b, c = stage.cast()
    c.stop(power_lost=False)
    for _ in range(22):
        stage.write(a)
    stage.run(2 * stage.election_s)
    stage.add(a, stage.hosts[3], Role.LEARNER)
    stage.until(lambda: stage.group(stage.hosts[3]).applied == stage.group(a).applied)
    _both_go_on_after_a_loss(stage, 1, kept=b, lost=a)


def a_half_gets_the_vote_of_a_member_that_hung_with_its_links_open() -> None:
    stage = Stage(**SHORT_LOG, durable="batch")
    a, b, c = stage.cast()
    c.pause(1000)
    for _ in range(20):
        stage.write(a)
    stage.run(3 * stage.election_s)
    _require(stage.group(b).routes[stage.group(c).member_id].connected, "its link is open")
    _both_go_on_after_a_loss(stage, 1, kept=b, lost=a)


def _both_go_on_after_a_loss(stage: Stage, group_id: int, *, kept: SimHost, lost: SimHost) -> None:
    """The group is split while the third host is away. That one starts again once `lost` is gone."""
    third = next(each for each in stage.hosts if each not in (kept, lost))
    leader = next(each for each in (kept, lost) if stage.group(each, group_id).raft.role is RaftRole.LEADER)
    lost.work_stuck_until = stage.world.now + 1000
    new = _split(stage, leader, group_id)
    stage.until(partial(_has, kept, new))
    lost.stop(power_lost=True)
    if third.scheduler is not None:
        third.stop(power_lost=False)
    third.restart()
    for each, host in product((group_id, new), (kept, third)):
        _writes(stage, host, each, 40 * stage.election_s)


def a_state_from_before_a_split_is_not_written_if_the_half_commits() -> None:
    stage = Stage(**SHORT_LOG, durable="batch")
    a, _, c = stage.cast()
    c.stop(power_lost=False)
    stage.run(2 * stage.election_s)
    _writes(stage, a, _divide(stage, a))
    stage.run(3 * stage.election_s)
    _require(stage.group(a).snapshot_file is None and not a.scheduler._snapshots.busy, "it is dropped")


def a_state_that_nobody_needs_yet_may_fail_to_be_captured() -> None:
    stage = Stage(**SHORT_LOG, durable="batch")
    a, _, c = stage.cast()
    c.stop(power_lost=False)
    stage.run(2 * stage.election_s)
    with replaced(Chain, "snapshot", lambda _: 1 / 0):
        _writes(stage, a, _divide(stage, a))
        _writes(stage, a, 1)


def a_programs_snapshot_from_just_before_a_split_is_not_written_again() -> None:
    """It would become a file for a transfer, which is deleted once it is outdated."""
    stage = Stage(**SHORT_LOG, durable="batch")
    a, b, c = stage.cast()
    c.stop(power_lost=False)
    stage.run(2 * stage.election_s)
    group = stage.group(a)
    group.host.want_snapshot(group, Unheard())
    stage.until(lambda: group.snapshot_file is not None)
    b.work_stuck_until = stage.world.now + 5 * stage.election_s
    _writes(stage, a, _divide(stage, a), 20 * stage.election_s)
    _require(not group.snapshot_file.for_budget, "it stays the program's")


@contextmanager
def _never_arrives(group_id: int) -> Iterator[None]:
    """Snapshots of the group are on their way for longer than the scene lasts."""
    real = Network.send_snapshot

    def send(self: Network, source: SimHost, address: str, offer: SnapshotOffer, *rest: Any) -> None:
        if offer.group != group_id:
            real(self, source, address, offer, *rest)

    with replaced(Network, "send_snapshot", send):
        yield


def who_was_away_for_many_splits_gets_all_of_its_members() -> None:
    """C is away while the group divides again and again, and so do its halves."""
    stage = Stage(**SHORT_LOG)
    a, b, c = stage.cast()
    c.stop(power_lost=False)
    for number in range(8):
        new = _divide(stage, a, 1 if number < 5 else NEW)
        _writes(stage, b, new, 40 * stage.election_s)
        for _ in range(8):
            stage.write(a)
    stage.until(lambda: stage.group(a).raft.first_index > 20)
    c.restart()
    for group_id in stage.cluster.group_ids:
        _writes(stage, c, group_id, 40 * stage.election_s)


def a_host_is_away_while_ranges_divide(count: int) -> None:
    """Until there are as many: each half divides again. For `test_a_host_is_away_for_256_splits`."""
    stage = Stage(**SHORT_LOG)
    a, _, c = stage.cast()
    c.stop(power_lost=False)
    groups = stage.cluster.group_ids
    for number in range(count):
        _divide(stage, a, groups[number // 2])
    c.restart()
    for group_id in groups:
        _writes(stage, c, group_id, 40 * stage.election_s)
    _require(len(groups) == count + 1, "each split made a group, and C has a member of each")


def a_half_that_moved_away_is_forgotten() -> None:
    """C is away when the group divides, and until all copies of the new half are on another host.

    No log on the hosts of the old group tells then that C has its part, and yet C is to leave the old one.
    """
    stage = Stage(spare_hosts=1, change_every_s=1.0)
    a, b, c = stage.cast()
    d = stage.hosts[3]
    c.stop(power_lost=False)
    _split(stage, a)
    _writes(stage, b)
    stage.add(a, d, group_id=NEW)
    stage.until(lambda: stage.group(d, NEW).applied == stage.group(a, NEW).applied)
    founders = [stage.group(a).member_id, stage.group(b).member_id, c.cluster.member_id(c, 1)]
    for founder in founders[2], founders[1], founders[0]:
        leader = next(host for host in (a, b, d) if _has(host) and stage.leads(host, NEW))
        stage.change(leader, Step(Verb.REMOVE, founder), group_id=NEW, within_s=20 * stage.election_s)
    while _has(a) or _has(b):
        stage.until(stage.cluster.members._forget, 60 * stage.election_s)
        stage.run(0.1)
    _require(len(stage.group(a).membership.halves) == 1, "C may still need its member")
    c.restart()
    stage.until(lambda: stage.group(a).membership.halves == (), 10 * stage.election_s)


def a_group_is_deleted_here_while_it_divides() -> None:
    """C is to forget the old group, which has just divided there, and then loses power."""
    stage = Stage()
    a, _, c = stage.cast()
    c.work_stuck_until = stage.world.now + 2.0  # as if its part of the state were large
    _split(stage, a)
    assert c.scheduler is not None
    births = c.scheduler.splits.births
    stage.until(lambda: births.under_way(1))
    c.departed.add((1, stage.group(c).member_id))
    stage.cluster.invariants.forget(c, 1)
    log = stage.group(c).log
    c.registry.remove_group(1, Unheard())
    stage.until(lambda: bool(GroupMeta.decode(log.meta).forgotten))  # a restart replays nothing from here on
    c.stop(power_lost=True)
    c.restart()
    _require(_has(c), "its new half was in the log before the split was gone from there")
    _writes(stage, c)


def power_fails_while_a_group_divides() -> None:
    """At every third operation on the disk. Each is for `test_power_is_cut_at_each_step_of_a_split`."""
    for operations in range(10, 30, 3):
        power_is_cut_while_a_group_divides(operations, "memory")


def power_is_cut_while_a_group_divides(operations: int, durable: str, *, blocking: bool = False) -> bool:
    """After so many operations on C's disk since the split was asked for.

    Returns whether C had its new half by then.
    """
    stage = Stage(durable=durable, blocking=blocking)
    a, _, c = stage.cast()
    stage.write(a)
    _split(stage, a)
    stage.cut_power(c, operations)
    stage.until(lambda: not c.alive or _has(c))
    stage.run(0.01)
    through = c.alive
    c.disk_failing, c.files.fault = False, None
    c.restart()
    _writes(stage, a)
    last = stage.group(a, NEW).applied
    stage.until(lambda: _has(c) and stage.group(c, NEW).applied == last)
    _require(c.machines[NEW].state == a.machines[NEW].state, "C has the same half as A")
    return through


def a_snapshot_arrives_while_a_group_divides() -> None:
    """C's worker is still at the split, with an entry behind it. The snapshot is installed after both."""
    stage = Stage(blocking=True, durable="lazy", **SHORT_LOG)
    a, _, c = stage.cast()
    group = stage.group(c)
    stage.write(c)
    stage.until(lambda: all(map(group.hears, group.routes)))  # or its worker would capture the state first
    c.work_stuck_until = stage.world.now + 8 * stage.election_s
    _split(stage, a)
    stage.until(lambda: group.restoring)
    stage.write(a)
    stage.until(lambda: bool(group.apply_queue))
    stage.cut_off(c)
    while stage.group(a).raft.first_index <= group.raft.last_index + 1:
        stage.write(a)
    stage.cluster.network.heal()
    stage.until(lambda: group.on_drained is not None)
    assert group.restoring, "the split is not done"
    assert group.apply_queue
    stage.until(lambda: group.applied == stage.group(a).applied, 20 * stage.election_s)
    _writes(stage, c)
    stage.until(lambda: all(c.machines[each].state == a.machines[each].state for each in (1, NEW)))


SCENES |= {
    name: scene
    for name, scene in list(globals().items())
    if callable(scene)
    and getattr(scene, "__module__", "") == __name__
    and not name.startswith("_")
    and scene not in (power_is_cut_while_a_group_divides, a_host_is_away_while_ranges_divide)
}
