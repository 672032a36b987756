"""Numbers in a log's bytes and arrays. The compiled build uses raw.pyx, where they are no objects."""

from __future__ import annotations

import os
from array import array

from zlib_ng.zlib_ng import crc32

from multiraft.storage.format import ENTRIES_HEAD, ENTRIES_HEAD_BYTES, RECORD_HEAD_BYTES, pack_crc


class EntriesHead:
    """The fields in front of a run's blob, for loops that read one record after the other into it."""

    kind: int
    """Of the record. Unless that holds entries, the fields after `group` mean nothing."""
    entry_kind: int
    length: int
    """Of the whole record."""
    group: int
    first: int
    term: int
    origin: int
    count: int
    size: int

    def read(self, data: bytes, at: int) -> bool:
        """Take the fields at byte `at`. False: `data` ends before a blob could begin."""
        if not 0 <= at <= len(data) - ENTRIES_HEAD_BYTES:
            return False
        fields = ENTRIES_HEAD.unpack_from(data, at)
        self.kind, self.entry_kind, _, body, self.group, self.first, self.term = fields[:7]
        self.origin, _, self.count, self.size = fields[7:]
        self.length = RECORD_HEAD_BYTES + body
        return True


def has_valid_crc(record: bytes) -> bool:
    """Whether a record of entries matches the checksum between its head and its blob."""
    head, crc = record[: ENTRIES_HEAD.size], record[ENTRIES_HEAD.size : ENTRIES_HEAD_BYTES]
    return pack_crc(crc32(record[ENTRIES_HEAD_BYTES:], crc32(head))) == crc


def read_at(descriptor: int, offset: int, size: int) -> bytes:
    """`os.pread`, which may return fewer bytes. Raises: OSError."""
    return os.pread(descriptor, size, offset)


def sum_from(numbers: array[int], start: int, step: int) -> int:
    """`sum(numbers[start::step])`, modulo 2**64."""
    return sum(numbers[start::step]) % (1 << 64)
