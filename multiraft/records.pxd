import cython

@cython.locals(at=Py_ssize_t)
cpdef bint _are_instances(list values, list classes)

@cython.final
cdef class Decoder:
    cdef public dict _kinds

    cpdef decode(self, array)
