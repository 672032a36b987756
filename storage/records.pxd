import cython
from libc.stdint cimport int64_t, uint64_t

from multiraft.messages cimport Run, new_run
from multiraft.native cimport append_row
from multiraft.storage.cache cimport EntryCache
from multiraft.storage.raw cimport EntriesHead, has_valid_crc, read_at

cdef int ENTRIES, ENTRIES_HEAD_BYTES, FIRST, LAST, LENGTH, OFFSET_BITS, PLACE, STRIDE, TERM, SMALL_BYTES
cdef int RELOCATED
cdef uint64_t OFFSET_MASK

@cython.locals(head=EntriesHead, start=int64_t, last=uint64_t)
cpdef index_runs(bytes data, int64_t at, int64_t end, int64_t left, dict groups, int64_t place)
@cython.locals(at=Py_ssize_t, sequence=uint64_t, total=uint64_t)
cpdef release_rows(const uint64_t[::1] rows, segments)
@cython.locals(at=Py_ssize_t)
cpdef last_before(const uint64_t[::1] rows, uint64_t place)
@cython.locals(head=EntriesHead, parts=list, record=bytes, at=Py_ssize_t, room=int64_t, length=int64_t,
    start=Py_ssize_t, reached=int64_t, size=int64_t, place=uint64_t, sequence=uint64_t,
    cache=EntryCache, cached_from=uint64_t, offset=int64_t, descriptor=cython.int)
cpdef join_runs(Run run, shelf, uint64_t group, const uint64_t[::1] rows, Py_ssize_t number, uint64_t last,
    max_bytes, origins)
