"""Planted bugs in how hosts are closed, what becomes of lost folders, and in what a host's parts know.

See mutants.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.proposals import ProposalTable, Waiter
from multiraft.engine.groups.reads import ReadTable
from multiraft.engine.groups.waiters import PendingCalls
from multiraft.engine.host import replace as small_files
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.session_changes import SessionChanges
from multiraft.engine.liveness.sessions import Attachment
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.raft import leader
from multiraft.engine.raft.log import RaftLog
from multiraft.engine.raft.progress import REPLICATE, Progress
from multiraft.engine.raft.ready import Ready
from multiraft.engine.raft.state import State
from multiraft.engine.raft.transfer import transfer_if_caught_up
from multiraft.engine.scheduler.ready import ReadyHandler
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.engine.snapshots.take import Snapshots
from multiraft.errors import MultiraftError
from multiraft.interfaces import Files
from multiraft.messages import Hello, Message, Run
from multiraft.storage.group import StoredGroup
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import Store
from multiraft.testing.simulator import process
from multiraft.types import GroupId, Index, MemberId
from tests.sim.mutants import FOCUS, planted, replaced

__all__ = ["FOCUS"]

FOCUS |= {
    "closing_counts_on_what_is_not_written": {
        "faults": ("close", "partition", "campaign"),
        "fault_every_s": 0.25,
        "sync_s": 0.02,
        "burst": 10,
        "pre_vote": False,
        "groups": 6,
        "change_every_s": 0.0,
    },
    "wiped_hosts_are_taken_for_who_they_were": {
        "faults": ("lose_folder", "partition", "kill"),
        "fault_every_s": 0.4,
        "change_every_s": 0.0,
        "hosts": 3,
    },
    "changes_do_not_bring_the_commit_index": {"change_every_s": 0.08, "spare_hosts": 2},
    "starts_are_counted_in_memory": {"faults": ("crash", "kill"), "lossy": True},
    "a_host_without_its_log_keeps_its_name": {
        "faults": ("lose_folder", "partition", "kill"),
        "fault_every_s": 0.4,
        "change_every_s": 0.0,
        "hosts": 3,
    },
    "closing_does_not_wait_for_reads": {"faults": ("close",), "reads_percent": 60},
    "what_failed_is_noted_as_written": {"faults": ("disk_error",), "fault_every_s": 0.3},
    "a_lease_outlives_an_order_to_stand": {
        "faults": ("transfer", "slow_disk"),
        "check_quorum": True,
        "lease": True,
    },
    "a_state_is_replaced_under_what_waits": {
        "faults": ("partition", "busy_worker"),
        "fault_every_s": 0.3,
        "operation_every_s": 0.01,
        "blocking": True,
        "groups": 6,
        "snapshot_interval_entries": 7,
        "snapshot_keep_entries": 0,
    },
    "received_files_are_deleted_with_the_old_ones": {
        "faults": ("partition", "busy_worker", "slow_disk", "break", "kill"),
        "hosts": 3,
        "durable": "memory",
        "restless": False,
        "change_every_s": 0.0,
        "merge_every_s": 0.0,
        "fault_every_s": 0.3,
        "operation_every_s": 0.01,
        "reads_percent": 10,
        "blocking": True,
        "groups": 3,
        "lossy": False,
        "max_message_bytes": 1 << 20,
        "max_inflight_messages": 256,
        "max_uncommitted_bytes": 1 << 20,
        "split_every_s": 0.0,
        "snapshot_interval_entries": 7,
        "snapshot_keep_entries": 0,
    },
    "an_installed_snapshot_is_not_known": {
        "faults": ("partition", "crash"),
        "snapshot_interval_entries": 7,
        "snapshot_keep_entries": 0,
    },
    "old_sessions_take_back_new_words": {
        "faults": ("campaign", "slow_disk"),
        "latency_s": 0.005,
        "lossy": True,
        "burst": 10,
        "payload_bytes": 1500,
        "max_uncommitted_bytes": 4096,
        "change_every_s": 0.0,
    },
    "closing_forgets_queries": {"faults": ("close", "stall"), "blocking": True, "reads_percent": 60},
}


@planted
def closing_counts_on_what_is_not_written() -> Iterator[None]:
    """The last commit index is written, with a term, while what the group has written before is under way."""
    real = Scheduler.close

    def close(self: Scheduler) -> None:
        for group in self.groups.values():
            group.unsynced = 0
            group.raft.log.unstable.offset = group.raft.last_index + 1
        real(self)

    with replaced(Scheduler, "close", close):
        yield


@planted
def closing_forgets_queries() -> Iterator[None]:
    """Who waits for the answer of a worker is not told that there will be none."""

    with replaced(PendingCalls, "stop", lambda *_: None):
        yield


@planted
def closing_does_not_wait_for_reads() -> Iterator[None]:
    """There would be time for their answers."""
    with replaced(ReadTable, "awaited", False):
        yield


@planted
def what_failed_is_noted_as_written() -> Iterator[None]:
    """A log that failed is noted to reach as far as if it had not. The next start refuses it."""
    real = Store.close

    def close(self: Store, closed: Callable[[tuple[int, int]], None] | None = None) -> None:
        real(self)
        if closed is not None:
            closed(self.end)

    with replaced(Store, "close", close):
        yield


@planted
def wiped_hosts_are_taken_for_who_they_were() -> Iterator[None]:
    """Whoever speaks at a member's address counts as that member, though it forgot its vote and its log."""
    real = Bindings.admit

    def admit(self: Bindings, peer: Hello, group: Group, message: Message) -> bool:
        return message.sender in group.hosts or real(self, peer, group, message)

    with replaced(Bindings, "admit", admit), replaced(Bindings, "is_stranger", lambda *_: False):
        yield


# --- state that is wrong before anything comes of it -------------------------------------------------------


@planted
def changes_do_not_bring_the_commit_index() -> Iterator[None]:
    """A change of members reaches the disk, and not that the one before it is committed."""
    real = ReadyHandler._write

    def write(self: ReadyHandler, group: Group, ready: Ready) -> None:
        batch = cast("Any", self._log.batch)
        hard_state, known = batch.hard_state, group.log.hard_state.commit
        batch.hard_state = lambda id_, state: hard_state(id_, attrs.evolve(state, commit=known))
        real(self, group, ready)
        del batch.hard_state

    with replaced(ReadyHandler, "_write", write):
        yield


@planted
def a_state_is_replaced_under_what_waits() -> Iterator[None]:
    """Entries wait for a busy worker, and the snapshot that is installed does not wait for them."""
    real = Snapshots.install

    def install(self: Snapshots, group: Group, *rest: Any) -> None:
        waiting = group.apply_queue
        if not group.applying:
            group.apply_queue = []
        real(self, group, *rest)
        group.apply_queue = waiting

    with replaced(Snapshots, "install", install):
        yield


@planted
def received_files_are_deleted_with_the_old_ones() -> Iterator[None]:
    """Only the file that the group stands on is kept, and not the one that waits to be installed."""
    real = SnapshotFiles.prune

    def prune(self: SnapshotFiles, group: GroupId, _: int, needed: list[str], below: int, *__: Any) -> None:
        real(self, group, -1, needed[-1:], below)

    with replaced(SnapshotFiles, "prune", prune):
        yield


@planted
def leaders_rest_and_tell_nobody() -> Iterator[None]:
    """The last commit index is noted as told, and never is."""

    def tell(_: Attachments, attachment: Attachment, commit: int) -> None:
        attachment.told = commit

    with replaced(Attachments, "tell", tell):
        yield


@planted
def an_installed_snapshot_is_not_known() -> Iterator[None]:
    """A group goes on from the snapshot before the one that it has received."""
    real = Snapshots._restored

    def restored(self: Snapshots, group: Group, *rest: Any) -> None:
        before = group.snapshot_index
        real(self, group, *rest)
        group.snapshot_index = before

    with replaced(Snapshots, "_restored", restored):
        yield


@planted
def a_lease_outlives_an_order_to_stand() -> Iterator[None]:
    """Whoever is ordered to stand only after it has caught up was not known to do so at first."""
    real = transfer_if_caught_up

    def transfer(state: State, member: MemberId, progress: Progress) -> None:
        real(state, member, progress)
        state.lease_given_up = False

    with replaced(leader, "transfer_if_caught_up", transfer):
        yield


@planted
def old_sessions_take_back_new_words() -> Iterator[None]:
    """A session that is wound up takes a member out that has given its word again, in the next one."""
    real = SessionChanges._detach

    def detach(self: SessionChanges, attachment: Attachment, silent: bool) -> None:
        if attachment.progress is not None:
            attachment.progress.attachment = attachment
        real(self, attachment, silent)

    with replaced(SessionChanges, "_detach", detach):
        yield


@planted
def logs_forget_where_members_changed() -> Iterator[None]:
    """What has to be applied before a member may stand is not looked for."""
    with replaced(StoredGroup, "note_change", lambda *_: None):
        yield


@planted
def room_of_what_was_dropped_is_not_given_back() -> Iterator[None]:
    """Each proposal that raft refuses leaves less room for the next ones."""

    def dropped(self: ProposalTable, _run: Run, waiters: list[Waiter], error: MultiraftError) -> None:
        self._fail(waiters, error)

    with replaced(ProposalTable, "dropped", dropped):
        yield


@planted
def a_leader_believes_a_member_too_soon() -> Iterator[None]:
    """What was sent counts as being there."""
    real = Progress.sent_entries

    def sent(self: Progress, last: Index, weight: int) -> None:
        real(self, last, weight)
        if self.state is REPLICATE:
            self.match = max(self.match, last - 1)

    with replaced(Progress, "sent_entries", sent):
        yield


@planted
def machines_are_ahead_of_their_logs() -> Iterator[None]:
    """What others have on disk is applied here before it is on this one."""
    real = RaftLog.take_committed

    def take(self: RaftLog, allow_unstable: bool) -> list[Run]:  # noqa: ARG001
        return real(self, allow_unstable=True)

    with replaced(RaftLog, "take_committed", take):
        yield


@planted
def later_responses_overtake() -> Iterator[None]:
    """An answer without anything to write does not wait for what its group wrote before, and promises."""
    real = ReadyHandler._handle

    def handle(self: ReadyHandler, group: Group, ready: Ready) -> None:
        unsynced = group.unsynced
        if not (ready.runs or ready.snapshot or ready.must_sync):
            group.unsynced = 0
        real(self, group, ready)
        if not (ready.runs or ready.snapshot or ready.must_sync):
            group.unsynced = unsynced

    with replaced(ReadyHandler, "_handle", handle):
        yield


@planted
def starts_are_counted_in_memory() -> Iterator[None]:
    """The epoch of a start is not on disk when the host speaks: the next start looks like this one."""
    real = small_files.replace_file

    def replace(files: Files, folder: str, name: str, data: bytes) -> None:
        if not files.exists(f"{folder}/{name}"):
            real(files, folder, name, data)

    with replaced(small_files, "replace_file", replace):
        yield


@planted
def a_host_without_its_log_keeps_its_name() -> Iterator[None]:
    """The file that names it is still there, so the others believe it, though it forgot what it promised."""
    with replaced(process, "check_never_started", lambda *_: None):
        yield
