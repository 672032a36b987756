import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Inflights:
    cdef public int64_t _held_bytes, _count, _newest, _newest_bytes, _max_messages, _max_bytes
    cdef public list _ends, _bytes

    cpdef bint add(self, int64_t last, int64_t size)
    @cython.locals(ends=list, freed=int64_t)
    cpdef free_to(self, int64_t index)
    cpdef bint is_full(self)
    cpdef reset(self)
