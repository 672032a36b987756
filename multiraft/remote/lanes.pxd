import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Lane:
    cdef public int64_t count, size
    cdef public double _until, _asked_at, _gave_up_at
    cdef public object queue, patience, window, _crowded_at

    cpdef bint is_slowed(self)
    cpdef limit(self, usual)
    cpdef list due(self, usual)
    cpdef answered(self)
