# cython: overflowcheck=False
"""The compiled version of raw.py, which documents these functions."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint32_t
from posix.unistd cimport pread

import os

from zlib_ng.zlib_ng import crc32

cdef enum:
    RECORD_HEAD_BYTES = 16
    CRC_AT = 56
    ENTRIES_HEAD_BYTES = 60


cdef inline uint64_t half_word(const unsigned char *at) noexcept:
    return at[0] | <uint64_t>at[1] << 8 | <uint64_t>at[2] << 16 | <uint64_t>at[3] << 24


cdef inline uint64_t word(const unsigned char *at) noexcept:
    return half_word(at) | half_word(at + 4) << 32


@cython.final
cdef class EntriesHead:
    cpdef bint read(self, bytes data, Py_ssize_t at) except -1:
        if not 0 <= at <= len(data) - ENTRIES_HEAD_BYTES:
            return False
        cdef const unsigned char *head = data
        head += at
        self.kind, self.entry_kind = head[0], head[1]
        self.length = RECORD_HEAD_BYTES + half_word(head + 4)
        self.group, self.first, self.term = word(head + 8), word(head + 16), word(head + 24)
        self.origin, self.count, self.size = word(head + 32), half_word(head + 48), half_word(head + 52)
        return True


# For a small record, a call of `crc32` takes longer than the sum itself. These are the tables of "slicing by
# four": what a byte adds to a CRC if so many others follow it.
cdef uint32_t[4][256] CRC
for following in range(4):
    for byte in range(256):
        CRC[following][byte] = crc32(bytes([byte]) + bytes(following)) ^ crc32(bytes(1 + following))


cdef uint32_t crc_of(const unsigned char *at, const unsigned char *end, uint32_t crc) noexcept:
    crc = ~crc
    while end - at >= 4:
        crc ^= half_word(at)
        crc = CRC[3][crc & 255] ^ CRC[2][crc >> 8 & 255] ^ CRC[1][crc >> 16 & 255] ^ CRC[0][crc >> 24]
        at += 4
    while at < end:
        crc = CRC[0][(crc ^ at[0]) & 255] ^ crc >> 8
        at += 1
    return ~crc


cpdef bint has_valid_crc(bytes record) except -1:
    if len(record) < ENTRIES_HEAD_BYTES:
        return False
    cdef const unsigned char *at = record
    cdef uint32_t of_head = crc_of(at, at + CRC_AT, 0)
    return crc_of(at + ENTRIES_HEAD_BYTES, at + len(record), of_head) == half_word(at + CRC_AT)


cpdef bytes read_at(int descriptor, int64_t offset, Py_ssize_t size):
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef char *into = PyBytes_AS_STRING(data)
    cdef Py_ssize_t count
    with nogil:
        count = pread(descriptor, into, size, offset)
    return data if count == size else os.pread(descriptor, size, offset)  # which handles signals and errors


def sum_from(const uint64_t[::1] numbers not None, size_t start, size_t step):
    cdef uint64_t total = 0
    while start < <size_t>len(numbers):
        total += numbers[start]
        start += step
    return total
