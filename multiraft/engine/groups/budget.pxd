import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Budget:
    cdef public int64_t used, limit

    cpdef bint has_room(self, int64_t size, int64_t held)
