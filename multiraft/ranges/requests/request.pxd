import cython

from multiraft.cluster.routing.batching cimport Routed
from multiraft.ranges.model.calls cimport ReadBody, first_key
from multiraft.ranges.model.commands cimport body_of
from multiraft.ranges.model.locks cimport Footprint

cpdef Footprint keys_of(calls, reads)

@cython.final
cdef class Request(Routed):
    cdef public bint is_piece
    cdef public object calls, reads, token, age, retry, body, reply_bytes_max
