"""The state machines of the store: one per group, all in one RocksDB folder per host.

All groups that apply in one pass of the scheduler share one write. What they apply is staged in memory
first and written when the batch ends, so a machine whose `apply` raises has left nothing behind, and a
batch that fails has changed nothing. Machines live in the host's own thread: a write costs a microsecond
there, and hopping to another thread costs fifty. What takes longer is for others: `sync`, `restore` and
`discard` are called in workers, answers of many rows are made in them (`Rows`), and the cleaner has a
thread of its own.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import attrs

from multiraft.cluster.machines import ASKED_KEYS, Divisible, Measure, Piece
from multiraft.errors import StorageFailed
from multiraft.interfaces import StateMachine
from multiraft.kv.claims import claim, standing
from multiraft.kv.commands import (
    TWO_GROUPS,
    Ask,
    Claim,
    Clear,
    Found,
    GetClaim,
    GetFounders,
    List,
    Migrated,
    Moved,
    Operations,
    Refused,
    Rewind,
    Scan,
    decode,
    is_for,
    only_deletes,
)
from multiraft.kv.expiry import EXPIRED_EARLY, SKEW_MS, expires_early, rewind
from multiraft.kv.keyspace import Keyspace, OperationError, OtherGroup
from multiraft.kv.operations import READS, ResultTooLarge, run
from multiraft.kv.pages import Names, Rows
from multiraft.kv.ranges import covers
from multiraft.kv.results import RESULT_BYTES_MAX, WRITE_TOO_LARGE, result_bytes
from multiraft.ranges.state import received
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.parts import NOWHERE, Parts
from multiraft.ranges.state.rocks import TABLE_BYTES, Database, storage_errors
from multiraft.ranges.state.rows import (
    DELETED,
    FORMAT,
    FORMAT_ROW,
    FORMAT_SHARED,
    FORMATS,
    HEAD_BYTES,
    KEY_AT,
    NUMBER,
    SPACES_ROW,
    STRING,
    Row,
    Space,
    applied_row,
    part_row,
)
from multiraft.ranges.state.sizes import Size, pieces
from multiraft.ranges.state.spaces import Spaces
from multiraft.ranges.state.stream import Standing, pack_standing, read_stream, write_stream
from multiraft.types import Entry, GroupId, KeyRange

STAGED_ROWS_MAX: Final = 20_000
"""Rows staged before a batch is written early. Each group's rows and applied index are still written
together, which is all that a batch has to promise."""

ORDERED_MAX: Final = 1 << 17
"""Keys, some 15 MB. Who writes the same ones again needs half of the time for it."""

_NOT_STAGED: Final = b"no row, told apart by `is`"

FORMER_FILE: Final = "kv.sqlite3"
"""Where versions before the first release kept the rows, in the same folder."""

_MALFORMED: Final = (TypeError, ValueError, LookupError, ArithmeticError, AttributeError, struct.error)
"""Errors that operations raise for wrong arguments: on every host alike, as they look at nothing but
arguments and state."""


class KeyValueMachines:
    """Makes the machines of a host; hand it to `open_host(config, machines=...)`.

    Args:
        path: The RocksDB folder. Made when the first machine is.
        cache_bytes: Blocks of files kept in memory. Default: 64 MiB.
        table_bytes: Rows kept in memory until they make a file. Default: 8 MiB. At most half of
            `segment_bytes`, or a full disk has no room for them.
    """

    def __init__(self, path: str, *, cache_bytes: int = 64 << 20, table_bytes: int = TABLE_BYTES) -> None:
        self._path = os.path.abspath(path)
        self._cache_bytes = cache_bytes
        self._table_bytes = table_bytes
        self._database: Database | None = None
        self._cleaner: Cleaner | None = None
        self._spaces: Spaces | None = None
        self.staged: dict[bytes, bytes | None] = {}
        self.ordered = set[bytes]()
        """See `Keyspace.ordered`. Up to `ORDERED_MAX`, then it begins anew."""
        self._seen: dict[KeyValueMachine, None] = {}
        """Machines with something staged."""
        self._freed = Counter[int]()
        """Bytes of what is deleted, by the number of the space."""
        self._orphans: set[int] = set()
        """Spaces where hashes are deleted."""
        self._then: list[Callable[[], None]] = []
        """What to do once all that is staged is written."""
        self._in_batch = False
        self._failure: StorageFailed | None = None
        self.expiring: dict[GroupId, KeyValueMachine] = {}
        """Machines that may have keys which expire."""
        self.time_max = 0
        """The latest time that any machine has had. Unless it is ahead, no range needs a rewind."""

    def __call__(self, group_id: GroupId) -> KeyValueMachine:
        """The machine of `group_id`, standing where the folder says."""
        return KeyValueMachine(self, group_id)

    @property
    def database(self) -> Database:
        # Opened late: open_host makes the data folder and sees to it that it is ours alone.
        if self._database is None:
            self._database = self._open()
            self._cleaner = Cleaner(self._database)
            self._spaces = Spaces(self._database, self._cleaner)
            self._cleaner.resume()
        return self._database

    def _open(self) -> Database:
        former = os.path.join(os.path.dirname(self._path), FORMER_FILE)
        if os.path.exists(former):
            raise StorageFailed(
                f"{former} is the state of an earlier version of multiraft, which this one does not read. "
                "Start this host with an empty data folder and have it join its groups again, or go on with "
                "that version"
            )
        database = Database(self._path, cache_bytes=self._cache_bytes, table_bytes=self._table_bytes)
        with storage_errors(self._path):
            for left in Path(self._path).glob(f"{received.PREFIX}*"):
                left.unlink()  # the host ended while it wrote this
        found = database.get(FORMAT_ROW)
        if found is None:
            database.write({FORMAT_ROW: FORMAT, SPACES_ROW: NUMBER.pack(0)})
            database.flush()
        elif found not in FORMATS:
            database.close()
            raise StorageFailed(f"{self._path} has format {found!r}; this version reads {FORMATS[-1]!r}")
        return database

    @property
    def cleaner(self) -> Cleaner:
        assert self._cleaner is not None
        return self._cleaner

    @property
    def spaces(self) -> Spaces:
        assert self._spaces is not None
        return self._spaces

    def write_parts(self, machine: KeyValueMachine, parts: Parts | None) -> None:
        """Where a group has its keys from now on. Written together with all that is staged; None: nowhere."""
        self.staged[part_row(machine.group)] = None if parts is None else parts.encode()
        self.staged[FORMAT_ROW] = FORMAT_SHARED

    def drop(self, parts: Parts) -> None:
        """Delete keys that a group gives up and no other takes, once that is written."""
        rows, delete = self.spaces.leave(parts)
        self.staged.update(rows)
        self._then.append(delete)

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """One write for all that is applied within, when the block ends.

        Raises:
            StorageFailed: The write failed. Nothing that was applied counts, and no machine of
                this object applies anything more: memory and disk disagree from here on.
        """
        assert not self._in_batch, "batches do not nest"
        self._in_batch = True
        try:
            yield
            self.flush()
        except BaseException as error:
            self._drop_staged(error)
            raise
        finally:
            self._in_batch = False

    def stage(self, writes: dict[bytes, bytes | None], *machines: KeyValueMachine) -> None:
        """Take over what machines applied; written at the end of the batch, or now outside one."""
        if self._failure is not None:
            raise self._failure
        self.staged.update(writes)
        for machine in machines:
            # Take its present standing: it may apply more before this is written.
            self.staged[machine.standing_row] = machine.standing
            self._seen[machine] = None
        if not self._in_batch or len(self.staged) > STAGED_ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        """Hand what is staged to RocksDB, all or none."""
        if not self._seen:
            return
        try:
            self.database.write(self.staged)
        except StorageFailed as error:
            self._drop_staged(error)
            raise
        for machine in self._seen:
            machine.applied_index = machine.seen
            machine.last_write = self.database.written
        self._seen.clear()
        self.staged.clear()
        if len(self.ordered) > ORDERED_MAX:
            self.ordered.clear()
        while self._freed:
            number, freed = self._freed.popitem()
            self.cleaner.freed(Space.of(number), freed)
        while self._orphans:
            self.cleaner.hashes(Space.of(self._orphans.pop()))
        while self._then:
            self._then.pop()()

    def left_behind(self, keys: Keyspace) -> None:
        """Entries of `keys` delete something: have it cleared away once that is written."""
        self._freed.update(keys.freed)
        self._orphans |= keys.orphans
        keys.freed, keys.orphans = Counter(), set()
        while keys.left:
            self.drop(keys.left.pop())

    def find(self, row: bytes) -> bytes | None:
        """A row as the machines have it: staged, or in RocksDB."""
        # One look, as reads in other threads come here too: what is staged may be written meanwhile.
        found = self.staged.get(row, _NOT_STAGED)
        return self.database.get(row) if found is _NOT_STAGED else found

    def iterate(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Rows as the machines have them."""
        self.flush()
        return self.database.iterate(start, end)

    def _drop_staged(self, cause: BaseException) -> None:
        if self._seen and self._failure is None:
            # The engine has the results, and takes these entries for applied.
            self._failure = StorageFailed(f"{self._path}: an earlier batch was lost: {cause!r}")
        self._seen.clear()
        self.staged.clear()
        self._then.clear()

    def close(self) -> None:
        """Close the folder. Call it when the host is closed."""
        if self._database is not None:
            database, self._database = self._database, None
            self.cleaner.close()
            database.close()


class KeyValueMachine(Divisible):
    """The keys of one group. Made by `KeyValueMachines`."""

    snapshot_on_demand = True
    syncs_any_time = True
    unites = True

    def __init__(self, machines: KeyValueMachines, group: GroupId) -> None:
        self.group = group
        self._key_range: KeyRange | None = None
        self.written, self.read = deque(maxlen=ASKED_KEYS), deque(maxlen=ASKED_KEYS)
        self.standing_row = applied_row(group)
        self._machines = machines
        database = machines.database
        self.last_write = database.written
        """Since then nothing of this group was written, but what is on disk already."""
        parts, standing = database.get(part_row(group)), database.get(self.standing_row)
        self._stands(
            Parts() if parts is None else Parts.decode(parts),
            Standing() if standing is None else Standing.decode(standing),
        )

    @property
    def standing(self) -> bytes:
        """The row that says how far it is."""
        return pack_standing(self.seen, self.keys.time, self.keys.mixed, self._ahead)

    @property
    def key_range(self) -> KeyRange | None:
        return self._key_range

    @key_range.setter
    def key_range(self, keys: KeyRange | None) -> None:
        self._key_range = keys
        self.keys.lie_in(attrs.evolve(self.keys.parts, keys=keys))

    def _stands(self, parts: Parts, standing: Standing) -> None:
        self.applied_index = standing.applied
        """In RocksDB, if not yet on disk."""
        self.seen = standing.applied
        """Applied, though perhaps only staged yet. applied_index <= seen."""
        self._ahead = standing.ahead
        """By how much what it marks keys with is ahead of the log (rows.py)."""
        parts = attrs.evolve(parts, keys=self._key_range)
        self.keys = Keyspace(parts, self._machines.find, self._machines.iterate, standing.time)
        self.keys.mixed = standing.mixed
        self._machines.time_max = max(self._machines.time_max, standing.time)
        self.keys.ordered = self._machines.ordered
        if standing.mixed:
            self._machines.expiring[self.group] = self
            for space in parts.spaces:
                # Deleted before the last stop, or where the state came from.
                self._machines.cleaner.hashes(space)

    @property
    def _is_nowhere(self) -> bool:
        return self.keys.space is NOWHERE

    def _settle(self) -> None:
        """The group's first rows are about to be written: have a space for them."""
        if self._is_nowhere:
            self.keys.lie_in(attrs.evolve(self.keys.parts, spaces=(self._machines.spaces.new(),)))

    # --- applying -----------------------------------------------------------------------------

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Apply commands; see commands.py.

        Returns:
            For each entry its index; of operations their results, or None; the standing claim for a claim;
            or `Refused`.
        """
        assert entries[0].index > self.seen, "the log is fed once, in order"
        keys = self.keys
        time, mixed, parts = keys.time, keys.mixed, keys.parts
        try:
            if keys.space is NOWHERE:
                self._settle()
                keys.writes[part_row(self.group)] = keys.parts.encode()
            results = [self._apply(keys, entry) for entry in entries]
            before, self.seen = self.seen, entries[-1].index
            for row in keys.writes:
                if row[NUMBER.size : KEY_AT] == b"k":
                    self.written.append(row[KEY_AT:])
                    break
            if keys.freed or keys.left:
                self._machines.left_behind(keys)
            try:
                self._machines.stage(keys.writes, self)
            except BaseException:
                self.seen = before
                raise
        except BaseException:
            keys.time, keys.mixed = time, mixed
            keys.ordered.clear()  # some of them are not written now
            keys.left.clear()
            keys.purged_before = 0
            if keys.parts is not parts:
                keys.lie_in(parts)
            raise
        finally:
            keys.writes = {}
        self._machines.time_max = max(self._machines.time_max, keys.time)
        if keys.mixed and not mixed:
            self._machines.expiring[self.group] = self
        return results

    def makes_room(self, data: bytes) -> bool:
        return only_deletes(data)

    def _apply(self, keys: Keyspace, entry: Entry) -> object:
        command = decode(entry.data)
        keys.begin(1 if type(command) is Migrated else entry.index + self._ahead)
        if self._key_range is not None and not is_for(command, self._key_range):
            # Here, behind the log, it is the same for all members. Whoever sent it here had another division.
            return self._astray(self._key_range, entry.data)
        if type(command) is Operations:
            return self._operate(keys, command)
        if isinstance(command, Refused):
            return command
        if isinstance(command, (Claim, Found)):
            return claim(keys, command)
        if isinstance(command, Rewind):
            return rewind(keys, command.now)
        if isinstance(command, Clear):
            self._machines.flush()
            if keys.writes or self._machines.spaces.has_keys(keys.parts):
                keys.clear(self._machines.spaces.new())
                keys.writes[part_row(self.group)] = keys.parts.encode()
            return None if self._key_range is None else self._key_range.end
        assert not isinstance(command, Operations)
        for key, value in command:
            if value is None:
                keys.delete(key)
            else:
                keys.put(key, value)
        return entry.index

    def _astray(self, keys: KeyRange, data: bytes) -> Refused | Moved:
        """The result of a command that came to the wrong group: the sender finds the right one, if there is
        one for all of its keys."""
        moved = Moved(data, self.group)
        return TWO_GROUPS if moved.key in keys else moved

    @staticmethod
    def _operate(keys: Keyspace, command: Operations) -> object:
        keys.time = max(keys.time, command.now)
        watched = command.watched
        results: list[object] = []
        try:
            for key, version in zip(watched[::2], watched[1::2], strict=True):
                record = keys.record(key)
                if version != (0 if record is None else record.version):
                    return None
        except _MALFORMED as error:
            return Refused(f"ERR {error}")
        # Size and clock checks change only results. Older replicas must reach the same state.
        is_ahead, room = keys.time > command.now + SKEW_MS, RESULT_BYTES_MAX
        for operation in command.operations:
            if room < 0:
                results.clear()
                if operation[0] in READS:
                    continue
            try:
                result = keys.whole(run, operation)
                room -= result_bytes(result)
                is_early = is_ahead and expires_early(operation, command.now, keys.time)
                results.append(EXPIRED_EARLY if is_early and keys.record(operation[1]) is None else result)
            except ResultTooLarge:
                room = -1
            except OperationError as error:
                results.append(Refused(str(error)))
            except _MALFORMED as error:
                results.append(Refused(f"ERR {operation[0]}: {error}"))
        return Refused(WRITE_TOO_LARGE) if room < 0 else results

    # --- reading ------------------------------------------------------------------------------

    def query(self, request: object) -> object:
        """Answer `Ask`, `Scan`, `List`, `GetClaim` or `GetFounders`.

        Raises:
            TypeError: It is none of them.
            MomentPassed: A key should have expired, which an entry has to say first: propose "sweep".
            TooMany: The answer takes long to read; it says where.
            OperationError: The operation does not fit what is there.
        """
        keys = self.keys
        if type(request) is Ask:
            operation = request.operation
            if self.key_range is not None and operation[1] not in self.key_range:
                raise OtherGroup(operation[1])
            self.read.append(operation[1])
            if operation[0] == "get":
                row = self._machines.find((keys.space or keys.parts.of(operation[1])).keys + operation[1])
                if row is None:
                    return None
                if row[0] == STRING:
                    return row[HEAD_BYTES:]
            if operation[0] not in READS:
                raise TypeError(f"not an operation that only reads: {operation[0]!r}")
            return READS[operation[0]](self._reading(request.now), *operation[1:])
        if isinstance(request, Scan):
            if self.key_range is not None and not covers(self.key_range, request.start, request.end):
                raise OtherGroup(request.start)
            keys = self._reading(request.now)
            return Rows(keys, request.start, request.end, request.limit, request.max_bytes)
        if isinstance(request, List):
            return Names(self._reading(request.now), request.start, request.count)
        if isinstance(request, (GetClaim, GetFounders)):
            return standing(keys, request)
        raise TypeError(f"not a query of the key-value store: {request!r}")

    def _reading(self, now: int) -> Keyspace:
        keys = self.keys
        reading = Keyspace(keys.parts, self._machines.find, self._machines.iterate, keys.time, now)
        reading.mixed = keys.mixed
        return reading

    # --- the whole state ----------------------------------------------------------------------

    def snapshot(self) -> Iterable[bytes]:
        """The state as of the call, read later from files and memory that RocksDB keeps for it."""
        keys = self.keys
        standing = Standing(self.seen, keys.time, keys.mixed, self._ahead)
        return write_stream(standing, keys.parts.all(self._machines.iterate))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace this group's keys, and where it stands, by a snapshot's; all or nothing.

        The rows get a space of their own, beside those that are still there, and then count all at once.
        A small state is durable with the next `sync`, like what is applied. Until then the host keeps the
        snapshot, and restores it again after a power cut. For a large one that would take too long.

        Raises:
            SnapshotInvalid: The chunks are no snapshot, or not all of one.
        """
        machines, database = self._machines, self._machines.database
        standing, rows = read_stream(chunks)
        space = machines.spaces.new()
        # Until the rows count they are to be deleted: this may end here.
        deleted = DELETED + space.start
        database.write({deleted: b""})
        try:
            is_large = received.take_in(database, space, rows)
        except BaseException:
            machines.cleaner.delete(space)
            raise
        parts = Parts((space,))
        changes, delete = machines.spaces.leave(self.keys.parts)
        changes |= {deleted: None, part_row(self.group): parts.encode(), self.standing_row: standing.encode()}
        if standing.ahead:
            changes[FORMAT_ROW] = FORMAT_SHARED
        database.write(changes)
        self.last_write = database.written
        if is_large:
            self.sync()
        self._stands(parts, standing)
        delete()

    def sync(self) -> None:
        """Return when all that was applied before the call is on disk. Any thread may call it, beside
        `apply`. It waits for no writes of other groups: while hosts come and go hundreds ask for this."""
        self._machines.database.flush(self.last_write)

    def discard(self) -> None:
        """Delete the group's keys: the group has left this host. Durable when it returns."""
        self.discard_unsynced()
        self.sync()

    def discard_unsynced(self) -> None:
        """The same, durable with the next `sync`. The cleaner's writes reach the disk behind this one."""
        machines = self._machines
        machines.expiring.pop(self.group, None)
        changes, delete = machines.spaces.leave(self.keys.parts)
        changes |= {part_row(self.group): None, self.standing_row: None}
        machines.database.write(changes)
        self.last_write = machines.database.written
        self._stands(Parts(), Standing())
        delete()

    # --- dividing and uniting -----------------------------------------------------------------

    def measure(self) -> Measure:
        """About how many bytes there are, and the key in their middle."""
        return Size(self.keys.parts, self._machines.database).read

    def weigh(self, apart_bytes: int) -> Iterator[Piece]:
        return pieces(self.keys.parts, self._machines.database.iterate, apart_bytes)

    def check_split(self, request: bytes) -> None:  # noqa: ARG002 - at which key, the engine knows
        """Raises: ValueError."""
        if self._key_range is None:
            raise ValueError("a group of an earlier version does not know its keys, and cannot be divided")

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        """No row is written again: the new group has its keys where they are (parts.py)."""
        machines, keys = self._machines, self.keys
        assert self._key_range is not None
        assert self._key_range.end is not None, "what is above it goes to the new group"
        self._settle()
        before, ahead = keys.parts, self._ahead
        left, given = before.cut(self._key_range.end)
        machines.spaces.changed(before.spaces, left.spaces + given.spaces)
        self.seen = entry.index
        keys.lie_in(left.having(self._key_range))
        machines.write_parts(self, keys.parts)
        if right is None:
            had = before.own if before.shared else KeyRange()
            machines.drop(given.having(None if had is None else KeyRange(self._key_range.end, had.end)))
            machines.stage({}, self)
        else:
            assert isinstance(right, KeyValueMachine)
            right._stands(given.having(right.key_range), Standing(0, keys.time, keys.mixed, ahead))
            right.seen = entry.index
            machines.write_parts(right, right.keys.parts)
            machines.stage({}, self, right)

    def check_merge(self, right: StateMachine) -> None:
        """Raises: ValueError, unless `right` has the keys that come next."""
        here, there = self._key_range, right.key_range
        if here is None or there is None:
            raise ValueError("a group of an earlier version does not know its keys, and cannot be united")
        if here.end != there.start:
            raise ValueError("its keys are not those that come next")

    def merge(self, entry: Entry, right: StateMachine) -> None:
        """No row is written again here either: this group takes over the spaces of the other one."""
        assert isinstance(right, KeyValueMachine)
        assert right.key_range is not None
        machines, keys, others = self._machines, self.keys, right.keys
        self._settle()
        right._settle()
        before = keys.parts, others.parts
        united = before[0].joined(right.key_range.start, before[1])
        machines.spaces.changed(before[0].spaces + before[1].spaces, united.spaces)
        # What either has marked a key with is behind what is written next.
        self._ahead = max(self._ahead + entry.index, right._ahead + right.seen) - entry.index
        self.seen = entry.index
        keys.time, keys.mixed = max(keys.time, others.time), keys.mixed or others.mixed
        keys.next_moment = min(keys.next_moment, others.next_moment)
        keys.lie_in(united.having(self._key_range))
        others.lie_in(Parts())
        machines.expiring.pop(right.group, None)
        if keys.mixed:
            machines.expiring[self.group] = self
        machines.write_parts(right, None)
        machines.write_parts(self, keys.parts)
        machines.stage({}, self)
