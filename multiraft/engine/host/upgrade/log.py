"""Rewrites the live records of a log of the first release into new segments."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final
from zlib import crc32

from multiraft.engine.host.upgrade.records import convert_meta, convert_point, convert_run
from multiraft.interfaces import Files
from multiraft.storage.format import (
    COMPACT,
    ENTRIES,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    encode_snapshot,
    pack_batch_header,
    pack_entries,
    pack_hard_state_record,
    pack_meta,
    pack_point,
)
from multiraft.storage.group import StoredGroup
from multiraft.storage.segment import segment_name
from multiraft.storage.wal import random_nonce

_BATCH_BYTES: Final = 1 << 20
_GROUP_OVERHEAD_BYTES: Final = 256
_ENTRY_GROWTH_BYTES: Final = 16


def log_bytes(groups: Iterable[StoredGroup]) -> int:
    """Return the approximate size of the converted log."""
    total = 0
    for log in groups:
        total += len(log.meta) + len(log.point) + _GROUP_OVERHEAD_BYTES + log.bytes_after(0)
        total += (log.last_index() - log.first_index() + 1) * _ENTRY_GROWTH_BYTES
    return total


def converted_records(groups: Iterable[StoredGroup], *, is_store: bool) -> Iterator[bytes]:
    """Yield everything the groups have, including uncommitted entries and marks of earlier damage."""
    for log in groups:
        yield pack_meta(log.group, convert_meta(log.meta), log.damage)
        yield pack_hard_state_record(log.group, log.hard_state)
        yield pack_point(COMPACT, log.group, *log.base, encode_snapshot(convert_point(log.snapshot_point)))
        index = log.first_index()
        while index <= log.last_index():
            for run in log.runs(index, log.last_index(), _BATCH_BYTES):
                yield b"".join(pack_entries(ENTRIES, log.group, convert_run(run, is_store=is_store)))
                index = run.last + 1


def write_segments(
    files: Files, folder: str, records: Iterator[bytes], *, start: int, segment_bytes: int, suffix: str
) -> list[str]:
    """Write synced segments, numbered from `start`, and return their names without the added `suffix`.

    Their headers say that the log begins at `start`, so recovery deletes all older segments.
    """
    names: list[str] = []
    offset = chain = 0
    batch_bytes = min(_BATCH_BYTES, segment_bytes)
    batch = _take(records, batch_bytes)
    while batch:
        header = SegmentHeader(start + len(names), start, random_nonce(secrets.randbelow), offset, chain)
        names.append(segment_name(header.sequence))
        with closing(files.open(f"{folder}/{names[-1]}{suffix}", create=True)) as file:
            file.write(0, header.pack())
            offset, chain = SEGMENT_HEADER_BYTES, header.chain
            while batch and offset < segment_bytes:
                body = b"".join(batch)
                fields = header.mark, len(body), len(batch), chain, offset, crc32(body, header.seed)
                packed, chain = pack_batch_header(fields, header.seed)
                file.write(offset, packed + body)
                offset += len(packed) + len(body)
                batch = _take(records, batch_bytes)
            # Without this marker, damage to the last batch would pass for a torn tail.
            file.write(offset, pack_batch_header((header.mark, 0, 0, chain, offset, 0), header.seed)[0])
            file.sync()
    return names


def _take(records: Iterator[bytes], size: int) -> list[bytes]:
    batch: list[bytes] = []
    while size > 0 and (record := next(records, None)) is not None:
        batch.append(record)
        size -= len(record)
    return batch
