"""The seams: what the engine asks of the outside world, and what the outside may ask of it.

Everything that is not deterministic comes in through here (time, randomness, files, network,
worker threads), so that the simulator can own it. Nothing here imports trio.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, Protocol, TypeVar, runtime_checkable

import attrs

from multiraft.messages import ConfState, Envelope, HardState, Hello, Lane, Run, Snapshot
from multiraft.types import Chunk, Entry, GroupId, Index, KeyRange, MemberId, Term

UNKNOWN_GROUPS: Final = 1 << 63
"""Stands in a log, like a group, for those whose very names may have been lost. Never a group's id."""

T = TypeVar("T")

Random = Callable[[int], int]
"""`random(n)` returns an integer in [0, n), each equally likely."""


class Clock(Protocol):
    def now(self) -> float:
        """Seconds that never go back; only differences mean anything."""


class Executor(Protocol):
    """One worker that runs blocking jobs in the order they were submitted."""

    def submit(self, job: Callable[[], T], done: Callable[[T | None, BaseException | None], None]) -> None:
        """Run `job` elsewhere, then call `done(result, error)` in the host's own thread."""


class Tracer(Protocol):
    """Gets the stages of proposals that are traced (groups/traces.py). Called in the host's thread."""

    def context(self, now: float) -> object | None:
        """The trace that a proposal made at `now` belongs to; None: it is not traced."""

    def following(self, headers: Mapping[str, str]) -> AbstractContextManager[None]:
        """Within this block, proposals belong to the trace that a client's request names in its headers."""

    def ended(
        self,
        context: object,
        group: GroupId,
        tries: int,
        whole: tuple[float, float],
        stages: Mapping[str, tuple[float, float]],
        error: BaseException | None,
    ) -> None:
        """A traced proposal has an outcome.

        Args:
            context: What `context` returned for it.
            group: Where it was proposed.
            tries: How often it was handed to raft; more than once if leaders changed.
            whole: When it began and ended, by the host's clock.
            stages: The same of each of its stages.
            error: Why it failed; None: it did not.
        """


# --- the state machine -----------------------------------------------------------------------


class LeaderHook(Protocol):
    """Internal: replaces proposals on the leader, in the host's thread."""

    costly_prefix: bytes
    """Entries that begin so take far longer than their size shows. On any replica, each ends an `apply`."""

    def send_back(self, payloads: list[bytes], before_ms: int, max_bytes: int) -> list[bytes]:
        """Replace writes from before that time by entries that ask their sender to repeat them."""

    def wants(self, payloads: list[bytes]) -> bool: ...

    def evaluate(
        self,
        payloads: list[bytes],
        first: Index,
        term: int,
        applied: Index,
        max_bytes: int,
        tail: Callable[[Index], Iterable[tuple[Index, bytes]]],
    ) -> list[bytes]:
        """Return the entries from `first` on, one for each payload, with about `max_bytes` at most.

        `tail(index)` yields some or all of the log's proposals from that index on.
        """

    def discard(self) -> None:
        """The last result of `evaluate` may not have been appended."""


class StateMachine:
    """Base class for replicated state. Each host has one instance per group.

    Methods are synchronous and run in the host's thread unless `blocking` is true. An exception from `query`
    goes to the caller; most others stop this group on this host. In a shared transaction (`Machines.batch`),
    a call that raises must leave no changes behind.
    """

    applied_index: Index = 0
    """Index of the last entry in the durable state. Entries up to it are not applied again."""

    key_range: KeyRange | None = None
    """The group's key range, if it has one. The engine sets it, and it is accurate in `apply`, `split`,
    `merge` and `snapshot`. After a restart it is None or outdated until the log is replayed, so a machine
    that deletes shared rows in `restore` or `discard` must persist its own range.
    """

    blocking: bool = False
    """Whether `apply`, `query` and `snapshot` do I/O and must run in a worker thread, in order. Machines that
    share a store must agree on this.
    """

    shares_store: bool = True
    """Set to False if the machine does not use the shared store, so that no `batch()` is opened for it."""

    snapshot_on_demand: bool = False
    """Set to True if everything applied before `sync` survives any crash. The log is then compacted after
    `sync` alone, and snapshots are taken only when needed. `sync` and `discard` run in a worker thread, and
    unless the machine is `blocking`, `sync` may overlap `apply`. The result of `snapshot` is often dropped
    unread, so make it lazy.
    """

    syncs_any_time: bool = False
    """With `snapshot_on_demand`, whether `sync` may overlap other machines' syncs, restores and discards.
    Splits then need not wait for other groups' snapshots.
    """

    canonical_version: int = 0
    """Change it with the encoding of `canonical_state`. Only replicas with equal versions are compared."""

    multiraft_hooks: tuple[str, ...] = ()
    """Which of `find_keyed_receipt`, `library_version` and `min_machine_threads` this class means as hooks.
    An application may use those names for purposes of its own, so the engine ignores them otherwise.
    """

    library_version: str | None = None
    """A library that results depend on, such as "SQLite 3.40.1". A host with another than its cluster's
    refuses to start. List it in `multiraft_hooks`.
    """

    check_proposal: Callable[[bytes], None] | None = None
    """Optional validator that raises before a malformed proposal enters the log, where it would stop the
    group on every host.
    """

    discard_unsynced: Callable[[], None] | None = None
    """With `snapshot_on_demand`, an optional `discard` that becomes durable with the next `sync`. Removals
    can then share one expensive sync.
    """

    _leader_hook: LeaderHook | None = None

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply committed proposals in order and return one result for each."""
        raise NotImplementedError(f"{type(self).__name__} has no apply method")

    def query(self, request: object) -> object:
        """Answer a read from local state; the engine has ordered it after a barrier."""
        raise NotImplementedError(f"{type(self).__name__} has no query method")

    def snapshot(self) -> Iterable[bytes]:
        """Return the state as of this call, in chunks.

        The state must be captured before this returns: the chunks are read later, in a worker
        thread, while `apply` continues. So this cannot be a generator function.
        """
        raise NotImplementedError(f"{type(self).__name__} has no snapshot method")

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by one that `snapshot` produced, from all chunks. In a worker thread."""
        raise NotImplementedError(f"{type(self).__name__} has no restore method")

    def canonical_state(self) -> Iterable[Chunk]:
        """Return the replicated state in a form that is equal on all healthy replicas. Optional.

        The consistency check hashes it. Capture it as in `snapshot`, but sort whatever has no defined order,
        and leave out local data. Chunks are bytes, or `(key, bytes)` pairs sorted by key; with pairs the
        check names the keys that differ. An exception fails only the check.
        """
        raise NotImplementedError(f"{type(self).__name__} has no canonical_state method")

    def check_split(self, request: bytes) -> None:
        """Raise to refuse a split. The message goes to the caller of `Group.split`.

        Runs on the leader, in the host's thread, before the split is logged, so it may rely only on state
        that splits themselves change. The default refuses all splits.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot be split")

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        """Move part of the state to the new machine `right`, or drop that part if `right` is None.

        Replaces `apply` for this entry, in its own `batch()`. `entry.data` is the request, and both key
        ranges are already set. An exception stops the group. Durable machines set the `applied_index` of both
        to `entry.index` in one transaction; 2 is also valid for `right`.
        """
        raise NotImplementedError(f"{type(self).__name__} has no split method")

    def check_merge(self, right: StateMachine) -> None:
        """Raise to refuse merging `right` into this machine. The message goes to the caller of `Group.merge`.

        Runs on the right group's leader, in the host's thread, before anything is logged, so it may rely only
        on state that splits and merges change. A cluster also asks other replicas periodically, to plan
        moves. The default refuses all merges.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot be merged")

    def merge(self, entry: Entry, right: StateMachine) -> None:
        """Absorb the state of `right`, whose group ends.

        Replaces `apply` for this empty entry, in its own `batch()`, with `key_range` already extended. An
        exception stops the group. Durable machines set their own `applied_index` to `entry.index` in the same
        transaction, and leave that of `right` unchanged. A later `right.discard` must not touch the merged
        state. Until then, a power cut may restart both machines from disk.
        """
        raise NotImplementedError(f"{type(self).__name__} has no merge method")

    def estimate_size(self) -> int | None:
        """Return the approximate size of the state in bytes. Default: None, unknown.

        With it, `open_cluster` splits a range above `split_bytes` and merges only small ones. Called on the
        leader like `query`, at most once a second and only after a change, so keep it cheap. If it raises,
        the error is logged and the range is neither split by size nor merged.

        With `snapshot_on_demand`, any replica also calls it now and then while a member is behind, to keep
        entries for that member where they are cheaper than a copy of the state.
        """
        return None

    def choose_split_key(self) -> bytes | None:
        """Return a key of `key_range` with about half of the data before it. Default: None, do not split.

        Called right after `estimate_size`, if that is above the limit. The key becomes the first of the new
        range, and the request that `check_split` and `split` get.
        """
        return None

    def makes_room(self, data: bytes) -> bool:  # noqa: ARG002 - for those who override it
        """Return whether `data` deletes more than it adds, and is therefore allowed on a full disk.

        Called in the host's thread, only while the disk is full. Default: False.
        """
        return False

    def _recovery_entry(self, now_ms: int) -> bytes | None:  # noqa: ARG002 - for those who override it
        """Internal: a proposal that is applied first after a restore or forced recovery."""
        return None

    def find_receipt(self, receipt_id: bytes, /) -> bytes | None:  # noqa: ARG002 - for those who override it
        """Return the `data` of the stored `Receipt` with this id, or None.

        Durable machines implement this to accept idempotency keys. For each `entry.receipt(result)` that is
        not None, `apply` deletes the receipts with `expires_ms <= receipt.time_ms` and stores the new one, in
        the entry's transaction. Receipts are part of the state in snapshots, splits and merges.
        """
        return None

    def find_keyed_receipt(self, key: bytes, receipt_id: bytes, /) -> bytes | None:  # noqa: ARG002 - the same
        """Replaces `find_receipt` in a machine that stores receipts under their `key`, beside its rows.

        List it in `multiraft_hooks`.
        """
        return self.find_receipt(receipt_id)

    def sync(self) -> None:
        """Make all that was applied durable. Called before the log is compacted past it.

        Never while a `batch()` is open, unless the machine says `snapshot_on_demand` and is not `blocking`.
        """

    def discard(self) -> None:
        """Delete what the machine keeps on disk, durably: its group has left this host.

        A later group of the same id must find nothing, or it would count as applied already. If it raises,
        it is called again later.
        """

    def close(self) -> None:
        """Release the machine's own files and connections.

        The last call that it gets: after `discard`, or when the host closes. An exception is only reported.
        Not called for machines that share a store (`Machines.batch`).
        """


@runtime_checkable
class Machines(Protocol):
    """A factory of state machines that share a store: one commit for all applies of a pass."""

    def __call__(self, group_id: GroupId, /) -> StateMachine: ...

    def batch(self) -> AbstractContextManager[object]:
        """Entered around `apply` of any number of machines; nothing else is called before it is left."""


MachineFactory = Callable[[GroupId], StateMachine]


# --- the log ---------------------------------------------------------------------------------


class LogReader(Protocol):
    """The stable log of one group, as its core reads it. Indexes are inclusive at both ends."""

    def initial_state(self) -> tuple[HardState, ConfState]: ...

    def first_index(self) -> Index:
        """The first index whose entry is here: one above the compaction point."""

    def last_index(self) -> Index: ...

    def term(self, index: Index) -> Term:
        """The term at `index`, which may be the compaction point itself.

        Raises: LogCompacted below it, LogUnavailable above the last index.
        """

    def runs(self, first: Index, last: Index, max_bytes: int) -> list[Run]:
        """Entries from `first` to `last` as whole runs: as many as weigh at most `max_bytes`, or fewer.

        Where the first run alone is too heavy it is cut; at least one entry is returned.
        Raises: LogCompacted, LogUnavailable.
        """

    def changed_at(self) -> Index:
        """An index above which no entry is a configuration change. It may be higher than it has to be.

        Known without reading the log, so that standing for election need not.
        """

    def snapshot(self) -> Snapshot:
        """The snapshot to bring a follower up with.

        Raises: SnapshotUnavailable when there is none just now.
        """


@attrs.frozen
class LoggedState:
    """A small snapshot that the log itself holds, so that it needs no file, thread or sync of its own."""

    generation: int
    chunks: Sequence[bytes]


_LOST_SEQUENCE: Final = 1
"""Marks the last placeholder of a gap. Raft's own entries have no origin either, but their sequence is 0."""
_LOST_RUN_ENTRIES: Final = 4096


def lost_runs(first: Index, last: Index, term: int) -> Iterator[Run]:
    """Placeholders for entries that a damaged log has lost. They reach no state machine."""
    for at in range(first, last, _LOST_RUN_ENTRIES):
        yield Run.of([b""] * min(_LOST_RUN_ENTRIES, last - at), first=at, term=term)
    if first <= last:  # the mark is on a run of its own, as a run that is cut loses it
        yield Run.of([b""], first=last, term=term, sequence=_LOST_SEQUENCE)


def is_lost(run: Run) -> bool:
    """Whether the run is the last one from `lost_runs`."""
    return not (run.origin or run.kind or run.size) and run.sequence == _LOST_SEQUENCE


class WriteBatch(Protocol):
    """The writes of one scheduler pass, for any number of groups; atomic on disk.

    Order within one group is kept. Nothing is visible to readers until the batch is done.
    """

    def create(self, group: GroupId, meta: bytes, state: HardState, snapshot: Snapshot) -> None:
        """A new group whose log starts after `snapshot` (index and term of its dummy entry)."""

    def meta(self, group: GroupId, meta: bytes) -> None:
        """Replace what the engine remembers of the group; opaque here."""

    def mark(self, group: GroupId, meta: bytes, damage: str) -> None:
        """As `meta`, and replace `GroupLog.damage` too."""

    def append(self, group: GroupId, runs: Sequence[Run]) -> None:
        """Entries, replacing everything from the first one's index on."""

    def hard_state(self, group: GroupId, state: HardState) -> None: ...

    def snapshot(self, group: GroupId, snapshot: Snapshot) -> None:
        """The log restarts after a snapshot that was received; what it held is gone."""

    def compact(
        self, group: GroupId, snapshot: Snapshot, index: Index, state: LoggedState | None = None
    ) -> None:
        """Remember `snapshot` and drop entries up to `index`, which is at most the snapshot's.

        Without a `state`, a file of the snapshot is durable, or the log has its state already. With one, no
        other compaction of the group may be under way.
        """

    def remove(self, group: GroupId) -> None: ...

    def __bool__(self) -> bool: ...


class GroupLog(LogReader, Protocol):
    """One group's stable state."""

    @property
    def group(self) -> GroupId: ...
    @property
    def meta(self) -> bytes: ...
    @property
    def damage(self) -> str:
        """What the log here lost of the group; empty: nothing. Such a group must not take part."""

    @property
    def hard_state(self) -> HardState: ...
    @property
    def snapshot_point(self) -> Snapshot:
        """The newest snapshot written by `create`, `snapshot` or `compact`."""

    @property
    def state_bytes(self) -> int:
        """The size of the record with that snapshot's state; 0: the log does not have the state."""

    def state(self) -> LoggedState | None:
        """That state, as `WriteBatch.compact` takes it. Raises: CorruptRecord, StorageFailed."""

    def state_file(self) -> SnapshotFile | None:
        """That state, read back as a file in memory. Raises: CorruptRecord, StorageFailed."""

    def joined_runs(
        self, first: Index, last: Index, max_bytes: int, joined_to: Index, origins: Container[MemberId] | None
    ) -> list[Run]:
        """As `runs`, but neighbouring small runs of proposals come as one, and lose their tags.

        That concerns those up to `joined_to` that have the same term and one of `origins`; None: any.
        """

    def bytes_after(self, index: Index) -> int:
        """What the entries above `index` weigh in the log. Costs what there is of them."""

    def weight_after(self, index: Index) -> int:
        """The same as `LogUsage` counts it."""

    def last_before(self, place: int) -> Index:
        """The last entry whose record lies before a place from `LogStore.place_before`; 0: there is none."""


class Collection(Protocol):
    """What a step of the log's collector did."""

    @property
    def more(self) -> bool:
        """Another step can be done at once."""


@attrs.frozen
class LogUsage:
    """A log against its budget. A record weighs its bytes, and a fixed amount for its index and replay."""

    weight: int
    """Of all segments, whether their records are needed or not."""
    budget: int
    written: int
    """The weight that was written since the log was opened."""


class LogStore(Protocol):
    """One write-ahead log for all groups of a host."""

    def groups(self) -> Mapping[GroupId, GroupLog]: ...

    def batch(self) -> WriteBatch: ...

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        """Write and sync `batch` in the writer's thread, then call `done` in the host's thread.

        Batches become durable in the order of submission; several may share one sync. After a
        failed write or sync no `done` is ever called again; the failure callback is, once.
        """

    def usage(self) -> LogUsage: ...

    def place_before(self, weight: int) -> int:
        """The place in the log after which about so much was written. Later places are larger."""

    def collect(self, *, settled: int) -> Collection:
        """A bounded step of deleting segments that no group needs.

        Entries behind the place `settled` may be dropped soon, so they are not copied for the budget's sake.

        Raises: CorruptRecord, StorageFailed.
        """

    def close(self) -> None: ...


# --- snapshot files ---------------------------------------------------------------------------


@attrs.frozen
class SnapshotOffer:
    """The head of a snapshot transfer: whose it is, where it stands, how large the file is."""

    group: GroupId
    generation: int
    sender: MemberId
    to: MemberId
    term: Term
    snapshot: Snapshot
    file_bytes: int
    digest: bytes
    """Of the whole file, so that a transfer resumes only the very same file."""


@attrs.frozen
class SnapshotFile:
    """A snapshot file that is whole and on disk."""

    path: str
    group: GroupId
    generation: int
    snapshot: Snapshot
    file_bytes: int
    digest: bytes
    received: bool = attrs.field(default=False, eq=False)
    """It came from another host, so the log here may not have got that far yet."""
    for_budget: bool = attrs.field(default=False, eq=False)
    """Only the log's budget or a transfer wanted it, so it goes as soon as the group can do without it."""
    data: bytes = attrs.field(default=b"", eq=False, repr=False)
    """The file's bytes, if it was made from a `LoggedState`. Then `path` only names its segment."""


@attrs.frozen
class CapturedState:
    """What a snapshot file is written from."""

    group: GroupId
    generation: int
    snapshot: Snapshot
    chunks: Iterable[bytes]


class SnapshotSink(Protocol):
    """Where a received snapshot goes. Methods may block and are called in a worker thread."""

    offset: int
    """Bytes already here from an earlier try; the sender goes on from there."""
    file: SnapshotFile | None
    """The file, once `finish` has succeeded."""

    def write(self, chunk: bytes) -> None: ...

    def finish(self) -> None:
        """All bytes are here: verify and make durable. Raises: SnapshotInvalid."""

    def abort(self) -> None:
        """The connection broke. What was written may be kept for a resume."""


class SnapshotStore(Protocol):
    """The snapshot files of a host. All of it may block: call it in a worker."""

    def files(self, group: GroupId) -> list[SnapshotFile]:
        """Whole files of a group, newest first."""

    def write(
        self, group: GroupId, generation: int, snapshot: Snapshot, chunks: Iterable[bytes]
    ) -> SnapshotFile:
        """Write a file under a temporary name, sync it, give it its name, sync the folder."""

    def write_for_budget(self, states: Sequence[CapturedState]) -> list[SnapshotFile | OSError]:
        """As `write` for each, in step, so that the file system can share its work for the syncs."""

    def drop_outdated(self, file: SnapshotFile) -> None:
        """Delete a file that is `for_budget` or `received`, and that no restart needs."""

    def drop_parts(self, group: GroupId, index: Index) -> None:
        """Delete what transfers have left of the group's snapshots up to that index."""

    def in_memory(self, data: bytes) -> SnapshotFile:
        """Verify the bytes of a small file that another host has sent. No I/O. Raises: ValueError."""

    def read(self, file: SnapshotFile) -> Iterator[bytes]:
        """The state machine's chunks. Raises: SnapshotInvalid, at the first damaged chunk."""

    def raw(self, file: SnapshotFile, offset: int) -> Iterator[bytes]:
        """The file's bytes from `offset` on, for a transfer.

        Raises: SnapshotInvalid when they are not what was written: at the end, and only if `offset` is 0.
        """

    def sink(self, offer: SnapshotOffer, beside: int = 0, promised: int = 0) -> SnapshotSink:
        """Where a received file goes. Called in the host's thread: it waits for no disk.

        Raises: StorageFull when it does not fit with so many bytes `beside` it, after the other transfers
            and the bytes `promised` to restores: the leader offers it again.
        """

    def prune(
        self,
        group: GroupId,
        keep: int,
        needed: Iterable[str] = (),
        below: Index = 0,
        spent: Iterable[str] = (),
        point: Index = 0,
    ) -> None:
        """Delete all but the newest file and `keep` older ones, and those whose paths are `needed`.

        A newest file that stands below the index `below` is one of the older ones. The budget's files and
        received ones are not counted, and go if they stand below the index `point`.
        """

    def remove(self, group: GroupId) -> None:
        """Delete all files of a group."""

    def remove_all(self, groups: Sequence[GroupId]) -> None:
        """As `remove` for each."""


# --- files -----------------------------------------------------------------------------------


class File(Protocol):
    """An open file. Offsets and sizes are bytes."""

    def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes; fewer only at the end of the file."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data`."""

    def allocate(self, size: int) -> None:
        """Make the file at least `size` bytes long, with its blocks reserved, reading as zero."""

    def truncate(self, size: int) -> None: ...

    def size(self) -> int: ...

    def sync(self) -> None:
        """Data, and what is needed to read it back, are on disk (fdatasync)."""

    def close(self) -> None: ...


class Files(Protocol):
    """The only operating system calls of the storage layer. Paths are absolute strings."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing. Raises: FileNotFoundError unless `create`."""

    def exists(self, path: str) -> bool:
        """Raises: OSError when the disk does not say."""

    def list(self, folder: str) -> list[str]:
        """Names in `folder`, sorted."""

    def make_folder(self, path: str) -> None:
        """With parents; no error if it is there."""

    def rename(self, source: str, target: str) -> None:
        """Atomically, replacing `target`."""

    def remove(self, path: str) -> None: ...

    def sync_folder(self, path: str) -> None:
        """Names made, renamed and removed in `path` are on disk."""

    def lock(self, path: str) -> Callable[[], None]:
        """Take an exclusive lock on the file `path`, made if missing; call the result to let go.

        Raises: DataDirInUse when it is held, by this process or another.
        """

    def room(self, folder: str) -> tuple[int, int]:
        """Bytes that this process may still write to the file system of `folder`, and its size."""


# --- the network -----------------------------------------------------------------------------


class Receiver(Protocol):
    """What the transport calls, in the host's own thread. None of it blocks but `wait_room`."""

    def receive(self, peer: Hello, lane: Lane, items: list[Envelope]) -> None:
        """A frame arrived. It is queued here; the next pass handles it."""

    @property
    def has_room(self) -> bool:
        """Whether another frame may be received now."""

    async def wait_room(self) -> None:
        """Return when the inbox has room; called where a frame left none, so that the stream's flow
        control pushes back on a sender that is faster than we are."""

    def peer_up(self, peer: Hello, lane: Lane) -> None:
        """Our stream to `peer` is open."""

    def peer_down(self, address: str, lane: Lane, reason: str) -> None:
        """Our stream to `address` broke or could not be opened; what was queued is gone."""

    def host_ended(self, address: str) -> None:
        """The process that had `address` has ended: nobody listens there any more."""

    def stale_folder(self, reason: str) -> None:
        """Another host has proof that ours runs on a copy, or on an old state, of its data folder."""

    def snapshot_sink(self, peer: Hello, offer: SnapshotOffer) -> SnapshotSink:
        """Raises: MultiraftError when this host will not take the snapshot (unknown group, cap)."""

    def snapshot_received(self, peer: Hello, offer: SnapshotOffer, sink: SnapshotSink) -> None:
        """`sink.finish` succeeded."""


class ShowsEmptied:
    """Internal: a state machine that can tell that it was merged. No hook, as a program may use the name."""

    def _is_emptied(self) -> bool:
        """Whether it is certain that this machine holds nothing."""
        return False


class Transport(Protocol):
    """Links to other hosts, by address. Nothing here blocks or raises for a peer's sake."""

    def connect(self, address: str) -> None:
        """Start dialing, unless the lanes to `address` are open or being dialed."""

    def send(self, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        """Queue one frame. False: it was dropped, as the lane is not open or its outbox is full."""

    def send_snapshot(
        self,
        address: str,
        offer: SnapshotOffer,
        chunks: Callable[[int], Iterator[bytes]],
        done: Callable[[BaseException | None], None],
    ) -> None:
        """Stream a snapshot file in a request of its own.

        `chunks(offset)` reads the file from `offset` on, in a worker thread. `done` is called
        once in the host's thread: None when the receiver has verified the file and has it on
        disk. Transfers beyond the cap wait their turn.
        """

    def release(self, address: str) -> None:
        """No group has a member there any more: close the link."""
