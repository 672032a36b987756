import cython
from libc.stdint cimport int64_t

from multiraft.messages cimport Run

@cython.final
cdef class Unstable:
    cdef public bint snapshot_in_progress
    cdef public int64_t offset, in_progress
    cdef public list runs
    cdef public object snapshot, _logger

    @cython.locals(runs=list)
    cpdef stable_to(self, int64_t index, int64_t term)
    cpdef term(self, index)
    cpdef accept(self)
