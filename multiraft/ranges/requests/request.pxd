import cython

from multiraft.cluster.routing.batching cimport Routed

@cython.final
cdef class Request(Routed):
    cdef public bint is_piece
    cdef public object calls, reads, token, age, retry, body
