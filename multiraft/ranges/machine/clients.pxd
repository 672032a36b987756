import cython

@cython.final
cdef class Clients:
    cdef public dict records
    cdef public object _pending

    cpdef check_unused(self, slot, time_us)
    cpdef remember(self, slot, time_us, stored=*)
