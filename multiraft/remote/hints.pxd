import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Hints:
    cdef public int64_t _bytes
    cdef public bint has_leaders
    cdef public dict _pauses, _rechecked, _due
    cdef public object leaders, lacking, _rechecked_at

    cpdef _limit_memory(self)
    @cython.locals(size=int64_t)
    cpdef learn(self, start, end, address, has_replica=*)
