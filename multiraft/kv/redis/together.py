"""Plain SETs that come at once share an entry in each group, whoever sent them.

Most of what a small write costs is its entry: encoding, placing, decoding and answering it on all hosts.

Sometimes each has to go by itself after all: when some keys have gone to another group, or when the entry is
too large. What its client writes later would overtake it then. So until an entry has ended, `Session` begins
nothing else of its clients in that place.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Final

from multiraft.errors import MultiraftError, ProposalTooLarge
from multiraft.kv.commands import Moved, Refused, encode_multi, encode_put, undone
from multiraft.kv.redis.replies import Part, Written
from multiraft.kv.store import Store

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session

ENTRY_BYTES: Final = 1 << 16
"""Keys and values in one entry; one SET at least."""
ENTRY_SETS: Final = 256
"""An entry is applied as a whole, and others wait for that."""


class Gathered:
    """SETs that were taken and are not in the store yet. `submit` follows in the same turn of the loop."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._entries: dict[Hashable, Together] = {}

    def make_room(self, place: Hashable, size: int) -> None:
        """Submit what would make too large an entry with so many bytes more."""
        entry = self._entries.get(place)
        if entry is not None and not entry.has_room(size):
            del self._entries[place]
            entry.submit()

    def add(self, place: Hashable, session: Session, key: bytes, value: bytes) -> None:
        entry = self._entries.get(place)
        if entry is None:
            entry = self._entries[place] = Together(self._store, place)
        entry.add(session, key, value)

    def add_all(
        self, place: Hashable, session: Session, pairs: Sequence[tuple[bytes, bytes]], part: Part
    ) -> None:
        """SETs that are one command; `part` hears of each."""
        entry = self._entries.get(place)
        if entry is None:
            entry = self._entries[place] = Together(self._store, place)
        entry.add_all(session, pairs, part)

    def submit(self) -> None:
        if self._entries:
            entries, self._entries = self._entries, {}
            for entry in entries.values():
                entry.submit()


class Together:
    """Waits for an entry with SETs of one place."""

    __slots__ = ("_place", "_replies", "_sessions", "_size", "_store", "_writes")

    def __init__(self, store: Store, place: Hashable) -> None:
        self._store = store
        self._place = place
        self._sessions: set[Session] = set()
        self._writes: list[tuple[bytes, bytes]] = []
        self._replies: list[Written | Part] = []
        self._size = 0

    def has_room(self, size: int) -> bool:
        return self._size + size <= ENTRY_BYTES and len(self._writes) < ENTRY_SETS

    def add(self, session: Session, key: bytes, value: bytes) -> None:
        self._sessions.add(session)
        self._writes.append((key, value))
        self._replies.append(Written(session, bytes, True))
        self._size += len(key) + len(value)

    def add_all(self, session: Session, pairs: Sequence[tuple[bytes, bytes]], part: Part) -> None:
        self._sessions.add(session)
        self._writes += pairs
        self._replies += [part] * len(pairs)
        self._size += sum([len(key) + len(value) for key, value in pairs])

    def submit(self) -> None:
        if len(self._writes) == 1:
            self._submit_each()
            return
        for session in self._sessions:
            session.begin_together(self._place, self)
        try:
            self._store.submit(self._writes[0][0], encode_multi(self._writes), self)
        except MultiraftError as trouble:
            self.fail(trouble)

    def _submit_each(self) -> None:
        for (key, value), reply in zip(self._writes, self._replies, strict=True):
            try:
                self._store.submit(key, encode_put(key, value), reply)
            except MultiraftError as trouble:
                reply.fail(trouble)

    def resolve(self, value: object) -> None:
        """See `Waiter`."""
        if type(value) is Moved:
            self._store.moved(value, self)
            return
        if type(value) is Refused:  # so nothing was done
            self._part()
            return
        self._end()
        for reply in self._replies:
            reply.resolve(value)

    def fail(self, trouble: Exception) -> None:
        """See `Waiter`."""
        if (moved := undone(trouble)) is not None:
            self._store.moved(moved, self)
            return
        if isinstance(trouble, ProposalTooLarge):
            self._part()
            return
        self._end()
        for reply in self._replies:
            reply.fail(trouble)

    def _part(self) -> None:
        """Each has to go by itself."""

        def send() -> None:
            self._end()
            self._submit_each()

        self._store.in_order([key for key, _ in self._writes], send)

    def _end(self) -> None:
        for session in self._sessions:
            session.end_together(self._place, self)
