"""The seams: what the engine asks of the outside world, and what the outside may ask of it.

Everything that is not deterministic comes in through here (time, randomness, files, network,
worker threads), so that the simulator can own it. Nothing here imports trio.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, Protocol, TypeVar, runtime_checkable

import attrs

from multiraft.messages import ConfState, Envelope, HardState, Hello, Lane, Run, Snapshot
from multiraft.types import Entry, GroupId, Index, KeyRange, MemberId, Term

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


class StateMachine:
    """What a program replicates; subclass it. One instance per group and host.

    Methods are plain and synchronous. They run on the host's own thread unless `blocking` is
    true. An exception stops the group on this host, and no other group, except that one from
    `query` goes to the caller. A machine that shares a transaction with others (`Machines.batch`)
    must leave nothing of a call that raised.
    """

    applied_index: Index = 0
    """Where the state stands if it is durable: entries up to here are not applied again."""

    key_range: KeyRange | None = None
    """Set by the engine before the first `apply`, where the group was made for a range of keys
    (`Host.create_groups`): the same on all members. It is right in `apply`, `split`, `merge` and `snapshot`.
    After a start it is None at first, and then that of an earlier entry until the log is replayed. So a
    machine that deletes rows of a shared table in `restore` or `discard` keeps its range with its state
    (docs/api.md)."""

    blocking: bool = False
    """True: it does I/O, so `apply`, `query` and `snapshot` run in a worker thread, in order. Machines that
    share a store (`Machines`) all do, or none does."""

    shares_store: bool = True
    """False: it has nothing in the store that the others share, as a cluster's table beside a program's
    machines. So no `batch()` is opened for it, which may be open for others in their worker thread."""

    snapshot_on_demand: bool = False
    """True: a new instance finds all that was applied before `sync` was called last, whatever happened to the
    host. Then the log is cut behind `sync` alone, which costs what changed and not what there is, and a
    snapshot is only taken when a member or a program needs one. `sync` and `discard` run in a worker thread,
    `sync` beside `apply`; unless `blocking`, nothing else does."""

    syncs_any_time: bool = False
    """True, for machines with `snapshot_on_demand`: `sync` may run while another worker syncs, restores or
    discards other machines. Then the new half of a split does not wait for snapshots of other groups."""

    check_proposal: Callable[[bytes], None] | None = None
    """For machines that read only what one caller packs: raises for anything else before it is in the log,
    where it would stop the group on every host, at every start."""

    discard_unsynced: Callable[[], None] | None = None
    """For machines with `snapshot_on_demand` whose `sync` is expensive and serves all groups: as `discard`,
    but durable only with the `sync` that follows. Copies that a cluster takes off a host then share one."""

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply committed proposals in order and return one result for each."""
        raise NotImplementedError(f"{type(self).__name__} has no apply method")

    def query(self, request: object) -> object:
        """Answer a read from local state; the engine has ordered it after a barrier."""
        raise NotImplementedError(f"{type(self).__name__} has no query method")

    def snapshot(self) -> Iterable[bytes]:
        """Return the state as of this call, in chunks.

        The state must be captured before this returns: the chunks are read later, in a worker
        thread, while `apply` goes on. So this cannot be a generator function.
        """
        raise NotImplementedError(f"{type(self).__name__} has no snapshot method")

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by one that `snapshot` produced, from all chunks. In a worker thread."""
        raise NotImplementedError(f"{type(self).__name__} has no restore method")

    def check_split(self, request: bytes) -> None:
        """Raise to refuse a split that `request` asks for: the text goes to whoever called `Group.split`.

        Called on the leader, on the host's own thread, before the split enters the log. So it looks only at
        what splits change themselves, which the leader knows exactly. Default: machines cannot be split.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot be split")

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        """Give a part of the state to `right`, a machine that was just made; None: drop that part.

        `entry.data` is the request. Takes the place of `apply` for this entry, within a `batch()` of its own.
        The engine has set the `key_range` of both machines, where the group has one. It cannot refuse: an
        exception stops the group. Durable machines write `entry.index` as the `applied_index` of both, in one
        transaction; `right` goes on from there. 2 will do for `right`, too.
        """
        raise NotImplementedError(f"{type(self).__name__} has no split method")

    def check_merge(self, right: StateMachine) -> None:
        """Raise to refuse that this machine takes over what `right`, of another group, has.

        The text goes to whoever called `Group.merge`. Called on the host that leads the right group, on its
        own thread, before either log has anything of it. So it looks only at what splits and merges change,
        which that host knows exactly. Default: machines cannot be merged.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot be merged")

    def merge(self, entry: Entry, right: StateMachine) -> None:
        """Take over all that `right` has: its group ends here.

        Takes the place of `apply` for this entry, whose `data` is empty, within a `batch()` of its own. The
        engine has set the `key_range` that this machine has now. It cannot refuse: an exception stops the
        group. Durable machines write `entry.index` as their own `applied_index` in the transaction that takes
        over, and leave that of `right` as it is. `right.discard` is called later, and must not touch what was
        taken over. Until then a power cut may bring both machines back, as they are on disk.
        """
        raise NotImplementedError(f"{type(self).__name__} has no merge method")

    def estimate_size(self) -> int | None:
        """Return the approximate size of the state in bytes. Default: None, unknown.

        With it, `open_cluster` splits a range above `split_bytes` and merges only small ones. Called on the
        leader like `query`, at most once a second and only after a change, so keep it cheap. If it raises,
        the error is logged and the range is neither split by size nor merged.
        """
        return None

    def choose_split_key(self) -> bytes | None:
        """Return a key of `key_range` with about half of the data before it. Default: None, do not split.

        Called right after `estimate_size`, if that is above the limit. The key becomes the first of the new
        range, and the request that `check_split` and `split` get.
        """
        return None

    def makes_room(self, data: bytes) -> bool:  # noqa: ARG002 - for those who override it
        """Whether the proposal `data` deletes more than it adds: only then it is taken on a full disk.

        Called on the host's own thread, and only then. Default: no.
        """
        return False

    def sync(self) -> None:
        """Make all that was applied durable. Called before the log is compacted past it.

        Never while a `batch()` is open, unless the machine says `snapshot_on_demand`.
        """

    def discard(self) -> None:
        """Delete what the machine keeps on disk, durably: its group has left this host.

        A later group of the same id must find nothing, or it would count as applied already.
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


class WriteBatch(Protocol):
    """The writes of one scheduler pass, for any number of groups; atomic on disk.

    Order within one group is kept. Nothing is visible to readers until the batch is done.
    """

    def create(self, group: GroupId, meta: bytes, state: HardState, snapshot: Snapshot) -> None:
        """A new group whose log starts after `snapshot` (index and term of its dummy entry)."""

    def meta(self, group: GroupId, meta: bytes) -> None:
        """Replace what the engine remembers of the group; opaque here."""

    def append(self, group: GroupId, runs: Sequence[Run]) -> None:
        """Entries, replacing everything from the first one's index on."""

    def hard_state(self, group: GroupId, state: HardState) -> None: ...

    def snapshot(self, group: GroupId, snapshot: Snapshot) -> None:
        """The log restarts after a snapshot that was received; what it held is gone."""

    def compact(self, group: GroupId, snapshot: Snapshot, index: Index) -> None:
        """Remember `snapshot`, a file of which is durable, and drop entries up to `index`.

        `index` is at most the snapshot's.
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

    def bytes_after(self, index: Index) -> int:
        """What the entries above `index` weigh in the log. Costs what there is of them."""


class Collection(Protocol):
    """What a step of the log's collector did."""

    @property
    def more(self) -> bool:
        """Another step can be done at once."""

    @property
    def laggards(self) -> Sequence[tuple[GroupId, int]]:
        """Groups, with bytes of entries, whose snapshot would free the oldest segment."""


class LogStore(Protocol):
    """One write-ahead log for all groups of a host."""

    def groups(self) -> Mapping[GroupId, GroupLog]: ...

    def batch(self) -> WriteBatch: ...

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        """Write and sync `batch` in the writer's thread, then call `done` in the host's thread.

        Batches become durable in the order of submission; several may share one sync. After a
        failed write or sync no `done` is ever called again; the failure callback is, once.
        """

    def collect(self) -> Collection:
        """A bounded step of deleting segments that no group needs.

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

    def read(self, file: SnapshotFile) -> Iterator[bytes]:
        """The state machine's chunks. Raises: SnapshotInvalid, at the first damaged chunk."""

    def raw(self, file: SnapshotFile, offset: int) -> Iterator[bytes]:
        """The file's bytes from `offset` on, for a transfer.

        Raises: SnapshotInvalid when they are not what was written: at the end, and only if `offset` is 0.
        """

    def sink(self, offer: SnapshotOffer, beside: int = 0) -> SnapshotSink:
        """Where a received file goes. Called in the host's thread: it waits for no disk.

        Raises: StorageFull when it does not fit with so many bytes `beside` it: the leader offers it again.
        """

    def prune(self, group: GroupId, keep: int, needed: Iterable[str] = (), below: Index = 0) -> None:
        """Delete all but the newest file and `keep` older ones, and those whose paths are `needed`.

        A newest file that stands below the index `below` is one of the older ones.
        """

    def remove(self, group: GroupId) -> None:
        """Delete all files of a group."""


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
