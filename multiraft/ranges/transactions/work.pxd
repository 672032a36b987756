import cython

from multiraft.cluster.routing.range_map cimport RangeMap
from multiraft.ranges.model.commands cimport body_of, with_locks
from multiraft.ranges.requests.request cimport keys_of

@cython.final
cdef class Work:
    cdef public dict calls
    cdef public list reads, locks

    cpdef by_range(self, RangeMap ranges)
