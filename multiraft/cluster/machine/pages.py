"""Reads from a range's log the proposals that the application's machine was given."""

from __future__ import annotations

from collections.abc import Iterator

import cbor2

from multiraft.cluster.machine.receipts import Token
from multiraft.cluster.machine.standing import key_range
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.tail import Tail
from multiraft.engine.groups.unions import Unite
from multiraft.errors import EntriesCompacted, RangeChanged
from multiraft.types import Entry, Index, KeyRange


def _keys_after(group: Group, tail: Tail, index: Index) -> tuple[KeyRange, Index | None]:
    """Bounds the keys that the group owned after this index. Splits and merges only move the end.

    If only a lower bound is known, also returns the index of the split up to which that is so.
    """
    keys, log = key_range(group) or KeyRange(), group.raft.log
    # Nobody proposes a key beyond the end that a group has begun with. No leader has term 1.
    end, is_known = None, log.term(log.first_index - 1) == 1
    for at, mark in tail.marks.items():
        if isinstance(mark, Split):
            if at > index and (is_known or at in tail.ends):
                return KeyRange(keys.start, tail.ends.get(at, end)), None
            if at > index:
                return KeyRange(keys.start, mark.at), at
            end, is_known = mark.at, True
        elif isinstance(mark, Unite) and mark.keys is not None:
            if at > index:
                return KeyRange(keys.start, mark.keys.start), None
            end, is_known = mark.keys.end, True
    return keys, None


def _owned(
    group: Group, tail: Tail, after: Index, entries: list[Entry]
) -> Iterator[tuple[Entry, bytes, Token | None]]:
    """Raises: EntriesCompacted if the log no longer shows whether one of them was applied."""
    keys, unsure_until = _keys_after(group, tail, after)
    for entry in entries:
        _, key, data, *rest = cbor2.loads(entry.data)
        token = rest[len(rest) % len(Token._fields) :]  # a moment may come before it
        if key in keys:
            yield Entry(entry.index, entry.term, data), key, Token(*token) if token else None
        elif unsure_until is not None:
            raise EntriesCompacted(group.id, unsure_until)


async def read_page(
    group: Group, tail: Tail, after: Index
) -> tuple[list[tuple[Index, int, bytes, bytes]], Index]:
    entries, reached = await tail.read(after)
    page = [*_owned(group, tail, after, entries)]
    seen: dict[bytes, Index] = {}
    expiries: dict[bytes, int] = {}

    def is_repeat(token: Token | None, index: Index) -> bool:
        if token is None:
            return False
        if seen.get(token.id, 0) > token.checked and expiries[token.id] > token.time_ms:
            return True
        seen[token.id], expiries[token.id] = index, token.expires_ms
        return False

    # The original of a repeat comes after the index that its proposer checked, perhaps before this page.
    at = min((token.checked for _, _, token in page if token), default=after)
    while at < after:
        try:
            entries, until = await tail.read(at)
            earlier = [*_owned(group, tail, at, [e for e in entries if e.index <= after])]
        except RangeChanged:
            earlier, until = [], at + 1
            if isinstance(mark := tail.marks.get(until), Unite):
                # While its key was away, the original may have gone into the other range's log.
                away = [(entry, token) for entry, key, token in page if key in (mark.keys or ())]
                if unsure := [entry.index for entry, token in away if token and token.checked < until]:
                    raise EntriesCompacted(group.id, max(unsure)) from None
        except EntriesCompacted as error:
            unsure = [entry.index for entry, _, token in page if token and token.checked < error.index]
            raise EntriesCompacted(group.id, max([error.index, *unsure])) from None
        for entry, _, token in earlier:
            is_repeat(token, entry.index)
        at = until
    return [
        (e.index, e.term, e.data, key) for e, key, token in page if not is_repeat(token, e.index)
    ], reached
