"""The state machines of a cluster's groups: the directory's, and the guard before those of programs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, ClassVar, Final, NamedTuple, cast

import attrs
import cbor2
import trio

from multiraft import interfaces, native
from multiraft.cluster.machine.answers import BudgetedQuery
from multiraft.cluster.machine.pages import read_page
from multiraft.cluster.machine.receipts import (
    KeyedEntry,
    Lookup,
    MemoryReceipts,
    TimedEntry,
    Token,
    apply_once,
    find,
)
from multiraft.cluster.model.table import LIST, GroupRow, HostState, Refusal, Table
from multiraft.cluster.planning.pace import PLANS_KEPT, Planned
from multiraft.engine.groups.contract import captured, restore
from multiraft.errors import LaterVersion, ProposalDropped, SnapshotInvalid
from multiraft.interfaces import MachineFactory, StateMachine
from multiraft.runtime.moment import FORMAT_REVISED, FORMAT_TERMS, FORMAT_TIMED, Moment, Terms
from multiraft.size_hooks import measured
from multiraft.types import DIRECTORY as DIRECTORY  # all of the package has it from here
from multiraft.types import Entry, GroupId, KeyRange

FORMAT: Final = 1
"""Of proposals, in the directory and in programs' groups."""
FORMAT_KEYED: Final = 2
"""Of proposals with an idempotency key."""
FORMATS_TIMED: Final = (FORMAT_TIMED, FORMAT_REVISED, FORMAT_TERMS)
"""Of proposals with a `Moment`."""
MOVE: Final = "move"
"""The directory's command for a known host that comes to the address of another one."""

ASKED_KEYS: Final = 512
"""Keys of the last requests that a machine remembers, to be divided between them (splitter.py)."""


Measure = Callable[[], tuple[int, bytes | None]]
"""For another thread: about how many bytes there are, and the key in the middle; None: there is none."""


class Piece(NamedTuple):
    """Of a group that is weighed."""

    marks: list[tuple[bytes, int]]
    """Keys, and how many bytes were read up to and including each, since the one before."""
    is_full: bool
    """It is as large as a piece may be."""


class Divisible(StateMachine):
    """Machines whose groups divide by themselves.

    Attributes:
        written: Keys written lately, one of each call of `apply`: at most `ASKED_KEYS`.
        read: Those that were read, likewise.
        unites: Whether it takes in others, too.
    """

    written: deque[bytes]
    read: deque[bytes]
    unites: bool

    def measure(self) -> Measure | None:
        """None: nobody knows its size."""
        return None

    def weigh(self, apart_bytes: int) -> Iterator[Piece]:  # noqa: ARG002 - as `measure`
        """All that it has, for another thread, with a mark about every `apart_bytes`."""
        return iter(())


@attrs.frozen
class SizeQuery:
    """Calls the size hooks of a `Guarded` machine. As a query it never runs beside `apply` or `restore`."""

    limit: int

    multiraft_hook: ClassVar[str] = "estimate_size or choose_split_key"
    """See `hook_of`."""


class NotMine:
    """The result of a proposal or a query whose key is another group's. Nothing was done."""

    def __repr__(self) -> str:
        return "NOT_MINE"


NOT_MINE: Final = NotMine()
_KEYED_START: Final = bytes((LIST << 5 | 3 + len(Token._fields), FORMAT_KEYED))
_TIMED_STARTS: Final = [
    bytes((LIST << 5 | 4 + count, each)) for count in (0, len(Token._fields)) for each in FORMATS_TIMED
]


def check_format(data: bytes) -> None:
    """Raises: ProposalDropped: it is no list that begins with `FORMAT`, as all that a cluster proposes."""
    if len(data) < 2 or data[0] >> 5 != LIST or data[1] != FORMAT:
        raise ProposalDropped("this group is managed by a cluster; use `Cluster.propose()`")


def _check_keyed(data: bytes) -> None:
    if data[:2] != _KEYED_START:
        check_format(data)


def _check_timed(data: bytes) -> None:
    if data[:2] not in _TIMED_STARTS:
        _check_keyed(data)


def wants_moments(machine: StateMachine) -> bool:
    """Only `SqliteMachine` does. It is no public hook."""
    return getattr(type(machine), "_multiraft_wants_moments", False)


class Directory(StateMachine):
    """The table, in memory. A command is `[format, name, arguments…]`; a text as its result is a refusal."""

    shares_store = False
    check_proposal = staticmethod(check_format)

    def __init__(self) -> None:
        self.table = Table()
        self.changes = 0
        """How often it was changed, here."""
        self.changed: set[GroupId] = set()
        """Groups whose row may be another one than when the reconciler emptied this."""
        self.planned: deque[Planned] = deque(maxlen=PLANS_KEPT)
        """The last plans that say when their moves begin, since the reconciler emptied this."""
        self.moved = trio.lowlevel.ParkingLot()

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        results = [self._apply(entry.data) for entry in entries]
        self.changes += 1
        self.moved.unpark_all()
        return results

    def _apply(self, data: bytes) -> object:
        command = cast("list[Any]", cbor2.loads(data))
        if command[0] != FORMAT:
            raise LaterVersion(f"a command of the directory has format {command[0]}, known is {FORMAT}")
        try:
            return self._change(str(command[1]), command[2:])
        except Refusal as error:
            return str(error)

    def _change(self, name: str, arguments: list[Any]) -> object:
        table = self.table
        if name in {"host", MOVE}:
            number = table.register(*arguments, keeps_other=name == MOVE)
            self.changed.update((*table.groups, DIRECTORY))  # targets may name it now, or it has moved
            return number
        if name in {"groups", "united"} and arguments[1:]:
            rows = (each if name == "groups" else each[1] for each in arguments[0])
            table.check_parents(map(GroupRow.decoded, rows), arguments[1])
        if name == "groups":
            if arguments[2:]:
                table.announce_unsealed(arguments[2])
            for row in map(GroupRow.decoded, arguments[0]):
                table.report(row)
                self.changed.add(row.id)
        elif name == "united":
            for group, into in arguments[0]:
                row = GroupRow.decoded(into)
                table.unite(group, row)
                self.changed.update((group, row.id))
        elif name == "target":
            group, target = arguments
            table.aim(group, target)
            self.changed.add(group)
        elif name == "plan":
            done = table.follow(arguments[0])
            self.changed.update(done)
            if arguments[1:]:
                self.planned.append(Planned(done, *arguments[1][:3]))
            return done
        elif name == "settings":
            table.configure(arguments[0])
        elif name == "state":
            number, state = arguments
            table.mark(number, HostState(state))
        elif name == "expect":
            table.expect(arguments[0])
            self.changed.update(table.groups)
        elif name == "explicit":
            table.allocate((KeyRange(*each) for each in arguments[0]), (), explicit=True)
        elif name == "restored":
            table.allocate((KeyRange(*each) for each in arguments[0]), arguments[1], explicit=False)
        elif name == "create":
            group, start, end, hosts, *last_index = arguments
            self.changed.add(group)
            return table.create(group, KeyRange(start, end), hosts, *last_index)
        elif name == "drop":
            group, start, end, *last_index = arguments
            self.changed.update(table.drop(group, KeyRange(start, end), *last_index))
        elif name == "forget":
            table.remove(arguments[0])
        else:
            raise LaterVersion(f"the directory does not know the command {name!r}")
        return None

    def makes_room(self, data: bytes) -> bool:
        """A full host has to be able to send its replicas elsewhere."""
        return bool(cbor2.loads(data)[1] == "plan")

    def query(self, request: object) -> object:
        raise TypeError(f"the directory's table is looked at where it is: {request!r}")

    def snapshot(self) -> Iterable[bytes]:
        return map(Table.encode, [self.table.copy()])  # encoded when the worker asks for it

    def restore(self, chunks: Iterable[bytes]) -> None:
        try:
            table = Table.decode(b"".join(chunks))
        except ValueError as error:
            raise SnapshotInvalid(str(error)) from None
        self.table = table  # another object: whoever keeps track of changes looks at all of it


class Guarded(Divisible):
    """A program's machine, which only gets proposals for its group's keys.

    The check stands here, behind the log, because only there all members decide alike. The sender may have
    gone by an old table.
    """

    _read_log_page = staticmethod(read_page)
    """For `Group.entries`."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = self.__wrapped__ = machine  # the engine looks there for what cannot work
        self.wants_moments = wants_moments(machine)
        self._check_format = _check_timed if self.wants_moments else _check_keyed
        self.check_proposal = self._check_format if machine.check_proposal is None else self._check_proposal
        self.receipts = MemoryReceipts()
        self.blocking = machine.blocking
        self.shares_store = machine.shares_store
        self.snapshot_on_demand = machine.snapshot_on_demand
        self.syncs_any_time = machine.syncs_any_time
        divides = type(machine).check_split is not StateMachine.check_split
        self.written: deque[bytes] = deque(maxlen=ASKED_KEYS if divides else 0)
        self.read = self.written.copy()
        """Both stay empty for machines that cannot be split."""
        self.unites = type(machine).check_merge is not StateMachine.check_merge
        self.has_size = type(machine).estimate_size is not StateMachine.estimate_size
        # As they are, so that the engine sees what is wrong with them.
        self.find_receipt = machine.find_receipt  # type: ignore[method-assign]  # passed on, not replaced
        self.find_keyed_receipt = machine.find_keyed_receipt  # type: ignore[method-assign]  # the same
        self.sync = machine.sync  # type: ignore[method-assign]  # the same
        self.discard = machine.discard  # type: ignore[method-assign]  # the same
        self.close = machine.close  # type: ignore[method-assign]  # the same
        self.discard_unsynced = machine.discard_unsynced

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # read here, never written
        return self.machine.applied_index

    @property
    def key_range(self) -> KeyRange | None:  # the program's machine has it
        return self.machine.key_range

    @key_range.setter
    def key_range(self, keys: KeyRange | None) -> None:
        self.machine.key_range = keys

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        keys = self.key_range or KeyRange()
        mine: list[Entry] = []
        places: list[bool] = []
        has_tokens = False
        for entry in entries:
            row = native.loads(entry.data)
            if row[0] == FORMAT:
                own = native.new_entry(entry.index, entry.term, row[2])
                own._key = row[1]  # type: ignore[attr-defined]  # the slot
            elif row[0] == FORMAT_KEYED:
                own, has_tokens = KeyedEntry(entry.index, entry.term, row[2], row[1], Token(*row[3:])), True
            elif row[0] in FORMATS_TIMED and len(row) == 4:
                own = TimedEntry(entry.index, entry.term, row[2], row[1], _moment_of(row))
            elif row[0] in FORMATS_TIMED:
                own = KeyedEntry(entry.index, entry.term, row[2], row[1], Token(*row[4:]), _moment_of(row))
                has_tokens = True
            else:
                raise LaterVersion(f"a proposal has format {row[0]}, and this one knows up to {FORMAT_TERMS}")
            places.append(row[1] in keys)
            if places[-1]:
                mine.append(own)
        self.written.append(row[1])
        results: Sequence[object] = []
        if mine:
            results = (
                apply_once(self.machine, self.receipts, mine) if has_tokens else self.machine.apply(mine)
            )
        if len(mine) == len(entries) or not isinstance(results, Sequence) or len(results) != len(mine):
            return results
        rest = iter(results)
        return [next(rest) if place else NOT_MINE for place in places]

    def snapshot(self) -> Iterable[bytes]:
        chunks = captured(self.machine)
        return chain(self.receipts.chunks(), chunks) if self.receipts else chunks

    def restore(self, chunks: Iterable[bytes]) -> None:
        restore(self.machine, self.receipts.restore(chunks))

    def _check_proposal(self, data: bytes) -> None:
        self._check_format(data)
        assert self.machine.check_proposal is not None
        self.machine.check_proposal(native.loads(data)[2])

    def makes_room(self, data: bytes) -> bool:
        """Of what this host takes on a full disk, as it was proposed."""
        format_, _, data = native.loads(data)[:3]
        return format_ in (FORMAT, FORMAT_KEYED, *FORMATS_TIMED) and self.machine.makes_room(data)

    def check_split(self, request: bytes) -> None:
        self.machine.check_split(request)

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        """The program's machines find their keys in their `key_range`."""
        assert right is None or isinstance(right, Guarded)
        self.machine.split(entry, None if right is None else right.machine)
        moved = self.receipts.split_off(self.key_range or KeyRange())
        if right is not None:
            right.receipts = moved

    def check_merge(self, right: StateMachine) -> None:
        assert isinstance(right, Guarded)
        self.machine.check_merge(right.machine)

    def merge(self, entry: Entry, right: StateMachine) -> None:
        """The program's machine gets the other one as it was."""
        assert isinstance(right, Guarded)
        self.machine.merge(entry, right.machine)
        self.receipts.update(right.receipts)

    def estimate_size(self) -> int | None:
        return self.machine.estimate_size()

    def choose_split_key(self) -> bytes | None:
        return self.machine.choose_split_key()

    def query(self, request: object) -> object:
        """`request` is a key and what the program asks. After a barrier the range is that of now."""
        if type(request) is BudgetedQuery:
            return request.run(self.query)
        if type(request) is SizeQuery:
            return measured(self, request.limit)
        if type(request) is Lookup:
            return find(self.machine, self.receipts, *request)
        key, asked = cast("tuple[bytes, object]", request)
        self.read.append(key)
        return self.machine.query(asked) if key in (self.key_range or KeyRange()) else NOT_MINE


class Machines:
    """Makes the machines of a host: the directory's, and what `wrap` makes of the program's."""

    of_cluster: Final = True

    def __init__(self, machines: MachineFactory, wrap: Callable[[StateMachine], StateMachine]) -> None:
        self._machines = machines
        self._wrap = wrap

    def __call__(self, group_id: GroupId) -> StateMachine:
        return Directory() if group_id == DIRECTORY else self._wrap(self._machines(group_id))


class SharedMachines(Machines):
    """The same, where the program's share a store."""

    def __init__(self, machines: interfaces.Machines, wrap: Callable[[StateMachine], StateMachine]) -> None:
        super().__init__(machines, wrap)
        self.batch = machines.batch


def machines_of(machines: MachineFactory, wrap: Callable[[StateMachine], StateMachine]) -> Machines:
    """What `open_host` is given."""
    if isinstance(machines, interfaces.Machines):
        return SharedMachines(machines, wrap)
    return Machines(machines, wrap)


def guarded(machine: StateMachine) -> StateMachine:
    """`machine` behind a `Guarded`; what is no machine is left to the engine, which says so."""
    return Guarded(machine) if isinstance(machine, StateMachine) else machine


def pack(key: bytes, data: bytes, token: Token | None = None) -> bytes:
    """A proposal to a program's group."""
    return native.dumps((FORMAT, key, data) if token is None else (FORMAT_KEYED, key, data, *token))


def pack_timed(key: bytes, data: bytes, moment: Moment, token: Token | None = None) -> bytes:
    fields = moment.time_ms, moment.seed, *(moment.terms or ())
    return native.dumps((moment.format, key, data, fields, *(token or ())))


def _moment_of(row: Sequence[Any]) -> Moment:
    time_ms, seed, *terms = row[3]
    return Moment(time_ms, seed, row[0], Terms(*terms) if terms else None)
