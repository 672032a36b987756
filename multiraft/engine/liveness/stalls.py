"""Detects storage that has stopped responding, and moves leadership away from it.

A host with a hung disk still sends heartbeats, so no follower would ever start an election. Instead the host
notices the stall itself, tells its peers, and transfers the groups that it leads. A transfer needs no local
write: followers get the leader's entries from memory. Nothing here affects safety.

A state machine may work on a call for any time, so that is no stall, even if no thread is left for others. It
might be waiting for the disk, though. So the log is written meanwhile, which shows whether the disk responds,
and other replicas say whether they needed as long (hung_applies.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from functools import partial
from math import inf
from typing import Final, Protocol

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import SLOW_S, WRITING
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.succession import quickest
from multiraft.engine.liveness.hung_applies import HungApplies
from multiraft.engine.peers.questions import Questions
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.raft.core import RaftRole
from multiraft.errors import StorageFailed
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.types import GroupId, MemberId

STALLED: Final = "stalled"
"""The topic of a stalled host's announcements."""
ANNOUNCE_S: Final = 0.5
EXPIRY_S: Final = 2.0
"""A peer counts as recovered this long after its last announcement."""
COUNTED_S_MAX: Final = 0.25
"""At most this much of the time between two ticks counts as waiting. A process that is paused or short of
CPU ticks late, and its writer thread had no chance to run either."""
TRANSFERS_TICK_MAX: Final = 256
MACHINE_CALL: Final = "a state machine call"
POOL_CALLS: Final = "the state machine call on every thread"
MACHINES: Final = (MACHINE_CALL, POOL_CALLS)
DISK_HOOKS: Final = ("sync", WRITING)
"""Calls that do nothing but write. So does the end of a shared store's `batch()`."""
PROBE_PART: Final = 0.1
"""While no thread is free, an idle log is written once in this part of `stall_timeout_s`."""

log = get_logger("multiraft")


class StateStore(Protocol):
    """The store behind a host's state machines; see `Host.watch_store`."""

    @property
    def damage(self) -> StorageFailed | None:
        """The error that stops the host, once the store has found corrupt data."""

    def pending_write(self) -> object:
        """Return None if nothing waits for the disk, otherwise a value that changes with progress."""

    def metrics(self) -> Mapping[str, float]:
        """Return values for the `multiraft_rocksdb_*` metrics, by the rest of their names."""


class Stalls:
    """Maintains `HostState.stalled` and `HostState.stalled_peers`."""

    def __init__(self, host: HostState, log_batch: LogBatch, questions: Questions) -> None:
        self._host = host
        self._log = log_batch
        self._questions = questions
        self.store: StateStore | None = None
        self._progress: dict[str, object] = {}
        self._waited_s: dict[str, float] = {}
        self._ticked_at = self._slow_at = self._announce_at = -inf
        self._probe_at = self._worked_at = -inf
        self.hung = HungApplies(host, questions)
        self.slow: dict[GroupId, str] = {}
        """A warning for each group whose state machine is in a slow call."""
        self._round: list[Group] = []
        self._attempts: Counter[Group] = Counter()
        questions.hears[STALLED] = self._peer_stalled

    @property
    def occupied_s(self) -> float:
        """For how long the same calls of state machines have left no thread for others."""
        return max(self._waited_s.get(what, 0.0) for what in MACHINES)

    def tick(self, now: float) -> None:
        """Check for progress, and act on a stall."""
        host = self._host
        if self.store is not None and self.store.damage is not None:
            host.fail(self.store.damage)
            return
        if host.stalled_peers:
            host.stalled_peers = {peer: until for peer, until in host.stalled_peers.items() if until > now}
        is_busy = self._log.under_way or host.apply_executor.submitted > host.apply_executor.completed
        if is_busy or self._progress or self.store is not None or host.pool.queues:
            self._count_waiting(now)
        if self.slow or host.guard.running:
            self._name_slow_groups()
        self.hung.tick(now)
        if self._waited_s or host.stalled:
            self._probe_disk(now)
            self._update(now)
        if host.stalled:
            self._announce(now)
            self._transfer()

    def _count_waiting(self, now: float) -> None:
        host, worker = self._host, self._host.apply_executor
        progress: dict[str, object] = {}
        if self._log.under_way:
            progress["a write to the Raft log"] = self._log.completed
        if worker.submitted > worker.completed:
            progress[MACHINE_CALL] = worker.completed
        # A store that waits for disk space is reported as a full disk, where reads stay in service.
        if self.store is not None and not host.disk_full and (mark := self.store.pending_write()) is not None:
            progress["a write to the state store"] = mark
        if progress or self._progress or host.pool.queues:
            elapsed_s = min(now - self._ticked_at, max(COUNTED_S_MAX, 2 * host.config.tick_interval_s))
            self._ticked_at = now
            self._waited_s = {
                what: self._waited_s.get(what, 0.0) + elapsed_s
                for what, mark in progress.items()
                if self._progress.get(what) == mark
            }
            jobs = host.pool.running()
            for job in jobs:
                job.ran_s += elapsed_s
            if len(jobs) >= host.config.machine_threads:
                progress[POOL_CALLS] = None  # so that the next tick looks again
                self._waited_s[POOL_CALLS] = min(job.ran_s for job in jobs)
            self._progress = progress

    def _name_slow_groups(self) -> None:
        host, before = self._host, self.slow
        slow_s = min(SLOW_S, host.config.stall_timeout_s)
        self.slow = {}
        for call in [*host.guard.running]:  # a copy: workers change it
            call.ran_s += host.config.tick_interval_s
            if call.ran_s >= slow_s:
                self.slow[call.group] = f"group {call.group} is slow: {call.hook} has taken over {slow_s:g} s"
        for group_id in before.keys() | self.slow.keys():
            group, text = host.groups.get(group_id), self.slow.get(group_id)
            if group_id not in before:
                log.warning("a state machine call is slow", group=group_id, reason=text)
            if group is not None and text is not None:
                group.warn("slow", text)
            elif group is not None:
                group.warnings.pop("slow", None)

    def _probe_disk(self, now: float) -> None:
        host = self._host
        every_s = PROBE_PART * host.config.stall_timeout_s
        is_due = self.occupied_s >= every_s and now >= self._probe_at
        if is_due and not (self._log.under_way or host.disk_full):
            self._probe_at = now + every_s
            group = next((each for each in host.groups.values() if each.failed is None), None)
            if group is not None:
                host.call_soon(partial(self._write_again, group))

    def _write_again(self, group: Group) -> None:
        if group.failed is None:
            self._log.record_meta(group)

    def _reason(self, what: str) -> str:
        took = f"{what} took over {self._host.config.stall_timeout_s:g} s"
        if what not in MACHINES or not self.slow:
            return f"storage is stalled: {took}; check this host's disk"
        groups = ", ".join(f"group {group}" for group in [*self.slow][:8])
        return f"state machines are stalled: {took} ({groups}); see machine_threads and stall_timeout_s"

    def _update(self, now: float) -> None:
        host, timeout_s = self._host, self._host.config.stall_timeout_s
        if any(call.hook not in DISK_HOOKS for call in [*host.guard.running]):
            self._worked_at = now
        for what, whole_s in self._waited_s.items():
            may_be_work = what in MACHINES and not self.hung.groups
            waited_s = min(whole_s, now - self._worked_at) if may_be_work else whole_s
            if waited_s >= timeout_s / 2:
                self._slow_at = now
            if waited_s >= timeout_s and not host.stalled:
                host.stalled = self._reason(what)
                log.error("transferring leadership to other hosts", reason=host.stalled)
        # Hysteresis: a disk that completes one slow write after another stays stalled.
        if host.stalled and now - self._slow_at >= timeout_s:
            host.stalled = None
            self._round.clear()
            self._attempts.clear()
            log.warning("storage responds again")

    def _announce(self, now: float) -> None:
        if now >= self._announce_at:
            self._announce_at = now + ANNOUNCE_S
            for address in self._questions.linked():
                self._questions.tell(address, STALLED, b"")

    def _peer_stalled(self, peer: Hello, _: bytes) -> None:
        self._host.stalled_peers[peer.address] = self._host.clock.now() + EXPIRY_S

    def _transfer(self) -> None:
        host = self._host
        self._round = self._round or list(host.leading)
        for _ in range(min(len(self._round), TRANSFERS_TICK_MAX)):
            group = self._round.pop()
            raft = group.raft
            if group.failed is not None or raft.role is not RaftRole.LEADER or raft.lead_transferee:
                continue
            if targets := transfer_targets(group):
                host.mark_dirty(group)
                raft.transfer_leadership(targets[(group.id + self._attempts[group]) % len(targets)])
                self._attempts[group] += 1


def transfer_targets(group: Group, among: Container[str] | None = None, lag: int = 0) -> list[MemberId]:
    """Return the most up-to-date voters, if the other members can elect one without this host's vote.

    `among`: only the members at these addresses count. `lag`: entries that one may be behind the best.
    """
    healthy = {id_ for id_ in group.routes if group.hears(id_)} - {group.member_id}
    healthy = {id_ for id_ in healthy if group.routes[id_].address not in group.host.stalled_peers}
    healthy = {id_ for id_ in healthy if among is None or group.routes[id_].address in among}
    config = group.raft.tracker.config
    if any(
        voters and 2 * len(voters & healthy) <= len(voters) for voters in (config.incoming, config.outgoing)
    ):
        return []
    matches = {id_: match for id_, match in group.successors().items() if id_ in healthy}
    matches = {id_: matches[id_] for id_ in quickest(group, matches)}
    furthest = max(matches.values(), default=0)
    return sorted(id_ for id_, match in matches.items() if match >= furthest - lag)
