import cython

cdef class Pending:
    cdef public bint write
    cdef public object _session, request, data, since

    cpdef reply(self, value)
    cpdef _deliver(self, data)

cdef class Planned(Pending):
    pass

@cython.final
cdef class Written(Pending):
    pass

@cython.final
cdef class Found(Pending):
    pass
