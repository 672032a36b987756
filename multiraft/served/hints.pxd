import cython

from multiraft.cluster.routing.routes cimport Routes

@cython.final
cdef class Guided:
    cdef public Routes _router
    cdef public dict _told
    cdef public bint _may_stay, is_near
    cdef public object _guide, _address, _looks

    @cython.locals(router=Routes)
    cpdef after(self, request)
