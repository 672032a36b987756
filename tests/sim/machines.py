"""The replicated state machines: a chain of digests over everything that was ever proposed.

Two machines that took the same entries in the same order have equal digests; one that took an
entry twice, or missed one, has a digest that nobody else ever has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import blake2b

import attrs
import cbor2

from multiraft.interfaces import StateMachine
from multiraft.testing.simulator.world import Violation
from multiraft.types import Entry, GroupId, Index

ID_BYTES = 8


@attrs.frozen
class State:
    """After `count` proposals, the last of them at `index`."""

    index: Index = 0
    count: int = 0
    digest: bytes = b""

    def after(self, entry: Entry) -> State:
        return self._linked(entry.index, self.count + 1, entry.data)

    def split_off(self, entry: Entry) -> State:
        return self._linked(entry.index, 0, entry.data)

    def with_merged(self, entry: Entry, right: State) -> State:
        return self._linked(entry.index, self.count, right.digest)

    def _linked(self, index: Index, count: int, data: bytes) -> State:
        link = self.digest + index.to_bytes(8, "big") + data
        return State(index, count, blake2b(link, digest_size=12).digest())


Applied = Callable[["Chain", Entry, State], None]
Restored = Callable[["Chain", State], None]
Divided = Callable[["Chain", Entry, "Chain | None"], State]
"""A machine divides; what it gives away."""
United = Callable[["Chain", Entry, "Chain"], State]
"""A machine takes over another; what it has then."""

GONE = State(-1, -1, b"gone")
"""What a durable machine is left with that was taken over."""


class Drive:
    """Where the durable machines of one host keep their states; it outlives the host."""

    def __init__(self) -> None:
        self.saved: dict[GroupId, list[tuple[Index, State]]] = {}
        """By group: the newest state that is durable, then those that are not, in order."""
        self.batch_open = False
        self._divided: list[tuple[GroupId, Index, GroupId, State]] = []
        """Splits that were committed as one, but need not be durable: of whom, where, and who got what."""
        self._united: list[tuple[GroupId, Index, GroupId, Index]] = []
        """Likewise for unions: of whom, where, and who was taken over, at which index."""
        self._discarded: list[GroupId] = []
        """States that were deleted, and that a power cut may bring back."""

    def check_closed(self, called: str) -> None:
        """The rule of `Machines.batch`: only `apply` is called within."""
        if self.batch_open:
            raise Violation(f"{called} of a machine was called while a batch was open")

    def crash(self, random: Callable[[int], int]) -> None:
        """Of what was not synced some prefix survives; of a split both halves, or neither."""
        while self._discarded:
            group = self._discarded.pop()
            if random(2):
                self.saved.pop(group, None)
        for states in self.saved.values():
            del states[random(len(states)) + 1 :]
        for left, index, right, state in self._divided:
            if self.saved[left][-1][0] < index:
                self.saved.pop(right, None)
            elif not self.saved.get(right) or not self.saved[right][-1][0]:
                self.saved[right] = [(index, state)]
        self._divided.clear()
        self._united = [each for each in self._united if self.saved[each[0]][-1][0] >= each[1]]

    def sync(self, group: GroupId) -> None:
        if group in self._discarded:
            self._discarded.remove(group)
            self.saved.pop(group, None)
        states = self.saved.get(group)
        if states:
            del states[:-1]
        for each in [each for each in self._divided if group in (each[0], each[2])]:
            left, index, right, _ = each
            if self.saved[left][-1][0] < index:
                continue
            self._divided.remove(each)
            # What is written after it is still on its way.
            for half in (left, right):
                self.saved[half] = [saved for saved in self.saved[half] if saved[0] >= index]
        for united in [each for each in self._united if group in (each[0], each[2])]:
            left, index, right, at = united
            self._united.remove(united)
            self.saved[left] = [saved for saved in self.saved[left] if saved[0] >= index]
            self.saved[right] = [(at, GONE)]

    def newest(self, group: GroupId) -> tuple[Index, State]:
        """What a new machine finds."""
        for _, _, right, at in self._united:
            if right == group:
                return at, GONE
        return self.saved[group][-1]

    def unite(self, left: GroupId, index: Index, right: GroupId) -> None:
        """One transaction has moved all that one machine had to the other."""
        self._united.append((left, index, right, self.saved[right][-1][0]))

    def divide(self, left: GroupId, index: Index, right: GroupId, state: State) -> None:
        """One transaction has changed both."""
        self._divided.append((left, index, right, state))

    def discard(self, group: GroupId) -> None:
        self.discard_unsynced(group)
        self.sync(group)

    def discard_unsynced(self, group: GroupId) -> None:
        self.sync(group)
        self._discarded.append(group)


class Chain(StateMachine):
    """One machine of one host's incarnation."""

    estimate: int | None = None

    def __init__(
        self,
        group: GroupId,
        drive: Drive | None,
        blocking: bool,
        padding: int,
        on_applied: Applied,
        on_restored: Restored,
        on_divided: Divided,
        on_united: United,
    ) -> None:
        self.group = group
        self.state = State()
        self.blocking = blocking
        self.fed_to: Index = 0
        self.touched: list[GroupId] = []
        self._padding = padding
        self._drive = drive
        self._on_applied = on_applied
        self._on_restored = on_restored
        self._on_divided = on_divided
        self._on_united = on_united
        if drive is not None and drive.saved.get(group):
            self.applied_index, self.state = drive.newest(group)
            self.fed_to = self.applied_index

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self._check_there("apply")
        results: list[object] = []
        for entry in entries:
            after = self.state.after(entry)
            self._on_applied(self, entry, after)
            self.state = after
            self.fed_to = entry.index
            results.append((entry.index, entry.data[:ID_BYTES]))
        self._save(entries[-1].index)
        return results

    def _check_there(self, called: str) -> None:
        if self.state == GONE:
            raise Violation(f"{called} of group {self.group}, whose state is in another group's machine")

    def query(self, request: object) -> object:  # noqa: ARG002 - there is one question
        self._check_there("query")
        return self.state

    def snapshot(self) -> Iterable[bytes]:
        self._check_there("snapshot")
        if self._drive is not None:
            self._drive.check_closed("snapshot")
            if not self.snapshot_on_demand and len(self._drive.saved.get(self.group, ())) > 1:
                raise Violation(f"group {self.group} was captured before its state was durable")
        state = self.state
        return [
            cbor2.dumps([self.fed_to, state.index, state.count, state.digest]),
            *([b"." * self._padding] if self._padding else []),
        ]

    def estimate_size(self) -> int | None:
        return self.estimate

    def canonical_state(self):
        if self._drive is not None:
            self._drive.check_closed("canonical_state")
        return [cbor2.dumps([self.state.count, self.state.digest])]

    def restore(self, chunks: Iterable[bytes]) -> None:
        if self._drive is not None:
            self._drive.check_closed("restore")
        first, *_ = list(chunks)
        fed_to, index, count, digest = cbor2.loads(first)
        self.state = State(index, count, digest)
        self.fed_to = fed_to
        self._on_restored(self, self.state)
        self._save(fed_to)

    def sync(self) -> None:
        if self._drive is not None:
            self._drive.check_closed("sync")
            self._drive.sync(self.group)

    def discard(self) -> None:
        if self._drive is not None:
            self._drive.check_closed("discard")
            self._drive.discard(self.group)

    def discard_unsynced(self) -> None:
        if self._drive is not None:
            self._drive.check_closed("discard_unsynced")
            self._drive.discard_unsynced(self.group)

    def check_split(self, request: bytes) -> None:
        """Whatever is asked."""

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        assert right is None or isinstance(right, Chain)
        given = self._on_divided(self, entry, right)
        self.fed_to = entry.index
        self._save(entry.index)
        if right is not None:
            right.state, right.fed_to = given, given.index
            right._save(given.index)
            if self._drive is not None:
                self._drive.divide(self.group, entry.index, right.group, given)

    def check_merge(self, right: StateMachine) -> None:
        """Whatever it has."""

    def merge(self, entry: Entry, right: StateMachine) -> None:
        assert isinstance(right, Chain)
        right._check_there("merge")
        self.state = self._on_united(self, entry, right)
        self.fed_to = entry.index
        self._save(entry.index)
        right.state = GONE
        if self._drive is not None:
            self._drive.saved.setdefault(right.group, [(0, State())])
            self._drive.unite(self.group, entry.index, right.group)

    def _save(self, index: Index) -> None:
        if self._drive is not None:
            self.applied_index = index
            self._drive.saved.setdefault(self.group, [(0, State())]).append((index, self.state))
            self.touched.append(self.group)


class SharedDrive:
    """A factory of machines that commit together: what `Machines.batch` is for."""

    def __init__(self, drive: Drive, make: Callable[[GroupId], Chain]) -> None:
        self._drive = drive
        self._make = make
        self._made: list[Chain] = []

    def __call__(self, group_id: GroupId, /) -> Chain:
        machine = self._make(group_id)
        self._made.append(machine)
        return machine

    @contextmanager
    def batch(self) -> Iterator[None]:
        self._drive.batch_open = True
        try:
            yield
        finally:
            self._drive.batch_open = False
        for machine in self._made:
            for group in machine.touched:
                self._drive.sync(group)
            machine.touched.clear()
