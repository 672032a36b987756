cimport cython
from libc.stdint cimport int64_t, uint64_t

@cython.final
cdef class EntriesHead:
    cdef public int64_t kind, entry_kind, length, count, size
    cdef public uint64_t group, first, term, origin

    cpdef bint read(self, bytes data, Py_ssize_t at) except -1

cpdef bint has_valid_crc(bytes record) except -1
cpdef bytes read_at(int descriptor, int64_t offset, Py_ssize_t size)
