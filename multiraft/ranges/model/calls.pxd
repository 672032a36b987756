import cython

@cython.final
cdef class ReadBody:
    cdef public object calls, checks, token

    cpdef encode(self)

cpdef first_key(calls)
