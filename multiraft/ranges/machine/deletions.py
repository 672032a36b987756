"""The last versions of deleted items, so that a watch notices a missing key that came and went.

These rows are replicated, because commits depend on them, and bounded: keys hash to buckets, and a bucket
keeps its highest versions. What it has dropped can cause a spurious conflict, but never a missed one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
from zlib import crc32

from multiraft import native
from multiraft.ranges.state.rows import NUMBER, after, pending_rows
from multiraft.types import GroupId

if TYPE_CHECKING:
    from multiraft.ranges.machine.keyspace import RowSource
    from multiraft.ranges.state.shared import SharedState

FIRST_SLOT: Final = 1 << 32
"""The buckets follow a range's receipts and locks, so snapshots carry them."""
BUCKETS: Final = 256
BUCKET_KEYS: Final = 4
CLEARED: Final = BUCKETS
"""One more bucket, whose only version applies to all keys."""


def _row(group: GroupId, bucket: int) -> bytes:
    return pending_rows(group) + NUMBER.pack(FIRST_SLOT + bucket)


def _read(rows: RowSource, row: bytes) -> list[list[int]]:
    """Pairs of a version and a key's CRC, in ascending order."""
    value = rows.find(row)
    return [] if value is None else native.loads(value)


def _add(state: SharedState, row: bytes, pairs: Sequence[list[int]]) -> None:
    latest = {pair[1]: pair for pair in sorted([*_read(state, row), *pairs])}
    state.writes[row] = native.dumps(sorted(latest.values())[-BUCKET_KEYS:])


def record(state: SharedState, group: GroupId, key: bytes, version: int) -> None:
    crc = crc32(key)
    _add(state, _row(group, crc % BUCKETS), [[version, crc]])


def record_many(state: SharedState, group: GroupId, versions: list[tuple[int, bytes]]) -> None:
    """Only the latest keys go into their buckets, as watches that are still open are mostly recent."""
    versions.sort()
    for version, key in versions[-BUCKETS:]:
        record(state, group, key, version)
    if len(versions) > BUCKETS:
        record_clear(state, group, versions[-BUCKETS - 1][0])


def record_clear(state: SharedState, group: GroupId, version: int) -> None:
    _add(state, _row(group, CLEARED), [[version, 0]])


def last_version(rows: RowSource, group: GroupId, key: bytes) -> int:
    """An upper bound for the version with which the key was last deleted."""
    crc = crc32(key)
    pairs = _read(rows, _row(group, crc % BUCKETS))
    bounds = [pair for pair in pairs if pair[1] == crc] + _read(rows, _row(group, CLEARED))
    if len(pairs) == BUCKET_KEYS:
        bounds.append(pairs[0])
    return max(bounds)[0] if bounds else 0


def copy(state: SharedState, source: GroupId, target: GroupId) -> None:
    """For a split or a merge."""
    for row, value in [*state.iterate(_row(source, 0), after(pending_rows(source)))]:
        _add(state, pending_rows(target) + row[-NUMBER.size :], native.loads(value))
