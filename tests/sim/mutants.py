"""Known bugs, to be planted in the real code: who trusts the simulator should see it catch them. Here: what
is promised and kept, in elections, the log, snapshots and state machines. call_mutants.py has those in what
programs ask for, rest_mutants.py those in the protocol that lets groups rest.

Each is a context manager that patches the code under test and puts it back. Most are faults that
real systems had; some this code had until the simulator found them. A patched function repeats as
little of the real one as it can, so that it goes on being that function with one bug in it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.proposals import ProposalTable
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.queues.apply_job import Work
from multiraft.engine.queues.log_batch import AfterSync, LogBatch
from multiraft.engine.raft import core, follower, leader, steady
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.election import on_vote_request
from multiraft.engine.raft.leader import become_leader
from multiraft.engine.raft.log import RaftLog
from multiraft.engine.raft.quorum import VoteResult
from multiraft.engine.raft.ready import Ready
from multiraft.engine.raft.state import State
from multiraft.engine.raft.steady import acknowledge
from multiraft.engine.scheduler.apply import Applier
from multiraft.engine.scheduler.ready import ReadyHandler
from multiraft.engine.snapshots.take import Snapshots
from multiraft.messages import HardState, Message, MessageType, Run, Snapshot
from multiraft.storage.appender import Appender
from multiraft.storage.batch import Batch
from multiraft.storage.memory import MemoryFile
from multiraft.types import Index, MemberId

Mutant = Callable[[], AbstractContextManager[None]]

MUTANTS: dict[str, Mutant] = {}

FOCUS: dict[str, dict[str, Any]] = {
    "leads_before_its_own_vote_is_durable": {
        "faults": ("stillborn",),
        "pre_vote": False,
        "check_quorum": False,
        "lease": False,
        "latency_s": 0.0005,
        "jitter_s": 0.0005,
        "groups": 6,
        "hosts": 3,
    },
    "capture_of_a_machine_that_is_ahead": {
        "faults": ("early_snapshot", "partition"),
        "durable": "batch",
        "snapshot_keep_entries": 0,
        "snapshot_interval_entries": 25,
    },
    "follower_commits_all_the_leader_did": {"faults": ("partition", "pause"), "lossy": True},
    "capture_goes_to_the_worker": {"blocking": False, "snapshot_interval_entries": 7},
    "state_is_captured_while_the_batch_is_open": {"durable": "batch", "snapshot_interval_entries": 7},
    "state_is_captured_before_it_is_durable": {"durable": "lazy", "snapshot_interval_entries": 7},
    "snapshot_files_are_not_synced": {"faults": ("crash",), "snapshot_interval_entries": 7},
    "later_proposals_overtake": {"faults": ("campaign", "partition"), "lossy": False, "burst": 10},
    "log_is_cut_beyond_what_the_machine_has": {
        "faults": ("crash", "transfer"),
        "fault_every_s": 0.3,
        "durable": "lazy",
        "blocking": False,
        "hosts": 3,
        "groups": 6,
        "burst": 10,
        "jitter_s": 0.0005,
        "max_message_bytes": 1024,
        "snapshot_interval_entries": 7,
        "snapshot_keep_entries": 0,
    },
    "log_is_cut_before_the_machine_is_synced": {
        "faults": ("crash",),
        "durable": "lazy",
        "snapshot_interval_entries": 7,
        "snapshot_keep_entries": 0,
    },
}
"""What to change in a plan so that the rarer bugs need fewer seeds."""


def planted(make: Callable[[], Iterator[None]]) -> Mutant:
    mutant = contextmanager(make)
    MUTANTS[make.__name__] = mutant
    return mutant


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """`owner.name` is `value` for a while."""
    before = vars(owner)[name]
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


@contextmanager
def handler(role: RaftRole, kind: MessageType, value: Callable[[State, Message], None]) -> Iterator[None]:
    """The core's handler of `kind` in `role` is `value` for a while."""
    table = core._HANDLERS[role]
    before = table[kind]
    table[kind] = value
    try:
        yield
    finally:
        table[kind] = before


# --- what is promised before it is durable -------------------------------------------------------


def _split(group: Group, responses: list[Message]) -> tuple[list[Message], list[Message]]:
    own = [message for message in responses if message.to == group.member_id]
    return own, [message for message in responses if message.to != group.member_id]


@planted
def answers_before_the_sync() -> Iterator[None]:
    """Acknowledgements and votes leave with the pass that made them (§3.8; BEHAVIOURS 17)."""
    append = LogBatch.append

    def hold(self: LogBatch, group: Group, responses: list[Message], snapshot: Snapshot | None) -> None:
        own, others = _split(group, responses)
        for message in others:
            group.host._sender.route(group, message)  # type: ignore[attr-defined]  # reaching in
        group.unsynced += 1
        self.after_sync.append(AfterSync(group, own, snapshot))

    def answer(self: LogBatch, group: Group, run: Run, leader: MemberId) -> None:
        append(self, group, run, leader)
        if leader != group.member_id:
            early = Message(MessageType.APP_RESP, leader, group.member_id, run.term, 0, run.last)
            group.host._sender.route(group, early)  # type: ignore[attr-defined]  # reaching in

    with replaced(LogBatch, "hold", hold), replaced(LogBatch, "append", answer):
        yield


@planted
def leader_counts_itself_at_once() -> Iterator[None]:
    """A leader's own acknowledgement does not wait for its disk (etcd #14370)."""
    append = LogBatch.append

    def hold(self: LogBatch, group: Group, responses: list[Message], snapshot: Snapshot | None) -> None:
        early = [m for m in responses if m.to == group.member_id and m.type is MessageType.APP_RESP]
        group.unsynced += 1
        self.after_sync.append(AfterSync(group, [m for m in responses if m not in early], snapshot))
        for message in early:
            group.raft.step(message)

    def count(self: LogBatch, group: Group, run: Run, leader: MemberId) -> None:
        append(self, group, run, leader)
        if leader == group.member_id:
            acknowledge(group.raft, leader, run.term, run.last)

    with replaced(LogBatch, "hold", hold), replaced(LogBatch, "append", count):
        yield


@planted
def vote_is_not_persisted() -> Iterator[None]:
    """The term reaches the disk, the vote does not (§3.8; PySyncObj issue 84)."""
    real = Batch.hard_state

    def hard_state(self: Batch, group: int, state: HardState) -> None:
        real(self, group, attrs.evolve(state, vote=0))

    with replaced(Batch, "hard_state", hard_state):
        yield


@planted
def hard_state_is_not_persisted() -> Iterator[None]:
    """Entries reach the disk, term and vote do not."""
    real = ReadyHandler._write

    def write(self: ReadyHandler, group: Group, ready: Ready) -> None:
        if ready.runs or ready.snapshot is not None:
            ready.hard_state = None
        real(self, group, ready)

    with replaced(ReadyHandler, "_write", write):
        yield


@planted
def log_is_not_synced() -> Iterator[None]:
    """The log is written, but nobody waits for the disk."""

    def flush_and_sync(self: Appender) -> None:
        self._flush()
        self._unsynced = False
        self._durable = self._end

    with replaced(Appender, "_flush_and_sync", flush_and_sync):
        yield


@planted
def leads_before_its_own_vote_is_durable() -> Iterator[None]:
    """Elected by the others while its own disk stalls, it may be elected for that term again.

    First words are not waited for (bindings.py): they wait for the very disk that the vote is
    on, and so hide this where it is easiest to see, in the first elections of a group.
    """

    def on_vote(state: State, message: Message) -> None:
        state.tracker.record_vote(message.sender, not message.reject)
        result = state.tracker.tally()[2]
        if result is VoteResult.LOST:
            state.become_follower(state.term, 0)
        elif result is VoteResult.WON:
            become_leader(state)

    met = replaced(Bindings, "admit", lambda *_: True)
    # Nobody is asked again either: groups would have leaders before the fault strikes, and where the
    # others have the first entry of a leadership, their votes do not go to a log without it.
    asking = replaced(Elections, "_ask_again", lambda *_: None)
    with met, asking, handler(RaftRole.CANDIDATE, MessageType.VOTE_RESP, on_vote):
        yield


# --- elections -----------------------------------------------------------------------------------


@planted
def votes_for_everybody() -> Iterator[None]:
    """A second vote in one term (Figure 3.1, RequestVote, receiver's rule 2)."""
    real = on_vote_request

    def on_vote(state: State, message: Message) -> None:
        if message.term == state.term and state.role is RaftRole.FOLLOWER:
            state.vote = 0
        real(state, message)

    with handler(RaftRole.FOLLOWER, MessageType.VOTE, on_vote):
        yield


@planted
def votes_for_shorter_logs() -> Iterator[None]:
    """The voter does not compare logs (§3.6.1)."""
    with replaced(RaftLog, "up_to_date", lambda *_: True):
        yield


# --- the log -------------------------------------------------------------------------------------


@planted
def commits_older_terms_by_counting() -> Iterator[None]:
    """§3.6.2, Figure 3.7: an entry of an older term on a majority is not committed by that."""

    def advance(state: State) -> bool:
        index = state.tracker.committed()
        if index <= state.log.committed:
            return False
        state.log.commit_to(index)
        return True

    with replaced(leader, "advance_commit", advance), replaced(steady, "advance_commit", advance):
        yield


@planted
def follower_truncates_what_matches() -> Iterator[None]:
    """A late append cuts off entries behind it that were acknowledged (Figure 3.1, rule 3)."""

    def merge(self: RaftLog, runs: Sequence[Run]) -> None:
        fresh = [run for run in runs if run.last > self.committed]
        if fresh:
            first = max(fresh[0].first, self.committed + 1)
            self.append([fresh[0].cut(first, fresh[0].last), *fresh[1:]])

    with replaced(RaftLog, "merge", merge):
        yield


@planted
def follower_commits_all_the_leader_did() -> Iterator[None]:
    """The commit index is not capped at what the append vouches for (Figure 3.1, rule 5)."""
    real = follower.handle_append

    def on_append(state: State, message: Message) -> None:
        state.election_elapsed = 0
        state.leader = message.sender
        real(state, message)
        state.log.commit_to(min(message.commit, state.log.last_index))

    with handler(RaftRole.FOLLOWER, MessageType.APP, on_append):
        yield


@planted
def pagination_skips_entries() -> Iterator[None]:
    """What the byte limit cut off counts as handed out (etcd 8ecce32)."""
    real = RaftLog.take_committed

    def take(self: RaftLog, allow_unstable: bool) -> list[Run]:
        last = self.appliable(allow_unstable)
        found = real(self, allow_unstable)
        if found:
            self.applying = last
        return found

    with replaced(RaftLog, "take_committed", take):
        yield


# --- snapshots -----------------------------------------------------------------------------------


@planted
def received_snapshot_is_not_recorded() -> Iterator[None]:
    """The machine is restored, but the log goes on as if nothing had happened."""
    real = ReadyHandler._write

    def write(self: ReadyHandler, group: Group, ready: Ready) -> None:
        snapshot, ready.snapshot = ready.snapshot, None
        after_sync = len(self._log.after_sync)
        real(self, group, ready)
        self._log.after_sync[after_sync].snapshot = snapshot

    with replaced(ReadyHandler, "_write", write):
        yield


@planted
def snapshot_files_are_not_synced() -> Iterator[None]:
    """The log is compacted behind a file that a power cut takes away."""
    real = MemoryFile.sync

    def sync(self: MemoryFile) -> None:
        if not self._path.endswith(".tmp") or "/snapshots/" not in self._path:
            real(self)

    with replaced(MemoryFile, "sync", sync):
        yield


@planted
def later_proposals_overtake() -> Iterator[None]:
    """What is proposed after a change of leader takes effect before what has to be proposed again."""
    with replaced(ProposalTable, "unsettled", lambda _, __: False):
        yield


@planted
def log_is_cut_before_the_machine_is_synced() -> Iterator[None]:
    """A power cut leaves a durable machine behind the first entry of its log."""
    real = Snapshots.captured

    def captured(self: Snapshots, work: Work) -> None:
        if work.group.machine.snapshot_on_demand and not (
            work.is_reserve or self._active[work.group].wants_file
        ):
            assert work.capture is not None
            stands, size = work.group.machine.applied_index, work.group.bytes_since_snapshot
            self._synced(self._active[work.group], work.capture, stands, size, None, None)
        else:
            real(self, work)

    with replaced(Snapshots, "captured", captured):
        yield


@planted
def log_is_cut_beyond_what_the_machine_has() -> Iterator[None]:
    """The next start can't tell whether the machine lacks proposals, or only entries of raft's own."""
    real = Snapshots._cut

    def cut(self: Snapshots, group: Group, point: Snapshot, _: Index, *rest: Any) -> None:
        real(self, group, point, point.index, *rest)

    with replaced(Snapshots, "_cut", cut):
        yield


@planted
def capture_goes_to_the_worker() -> Iterator[None]:
    """A machine of the host's thread is captured in the worker's, under a later index."""

    def flush(self: Applier, deadline: float) -> None:
        self.behind = False
        self._apply_piece(deadline)
        self._submit()

    def submit(self: Applier) -> None:
        if self._access.busy:
            return
        waiting = [*self.blocking, *self.inline]
        self.blocking.clear()
        self.inline.clear()
        works = [work for group in waiting if (work := self._next_work(group)) is not None]
        if works:
            self._access.busy = True
            self._executor.submit(partial(self._run, works), partial(self._done, works, self._clock.now()))

    with replaced(Applier, "flush", flush), replaced(Applier, "_submit", submit):
        yield


@planted
def capture_of_a_machine_that_is_ahead() -> Iterator[None]:
    """After a restart, a durable machine's state is filed under the index that was applied again."""
    with replaced(Applier, "_may_capture", staticmethod(lambda *_: True)):
        yield


# --- state machines ------------------------------------------------------------------------------


@planted
def state_is_captured_while_the_batch_is_open() -> Iterator[None]:
    """`sync` and `snapshot` come before the store that groups share has committed."""
    run, take_state = Work.run, Work.take_state

    def both(self: Work) -> None:
        run(self)
        take_state(self)

    with replaced(Work, "run", both), replaced(Work, "take_state", lambda _: None):
        yield


@planted
def state_is_captured_before_it_is_durable() -> Iterator[None]:
    """The log may be compacted past what a machine has lost after a power cut."""

    def take_state(self: Work) -> None:
        if self.capture is not None and self.error is None:
            self.chunks = self.group.machine.snapshot()

    with replaced(Work, "take_state", take_state):
        yield


@planted
def machines_that_a_pass_has_no_time_for_are_forgotten() -> Iterator[None]:
    """What is committed for them stays in their queues until more is."""
    flush = Applier.flush

    def forget(self: Applier, deadline: float) -> None:
        flush(self, deadline)
        if self.behind:
            self.behind = False
            self.inline.clear()

    with replaced(Applier, "flush", forget):
        yield


@planted
def durable_machines_are_fed_again() -> Iterator[None]:
    """`applied_index` counts for nothing after a restart."""
    real = Work._apply

    def apply(self: Work) -> None:
        if self.runs:
            self.group.machine_at = min(self.group.machine_at, self.runs[0].first - 1)
        real(self)

    with replaced(Work, "_apply", apply):
        yield
