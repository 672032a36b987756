import cython

from multiraft.ranges.machine.receipts cimport Pending
from multiraft.ranges.state.shared cimport SharedState

@cython.final
cdef class Keyspace:
    cdef public Pending pending
    cdef public SharedState state
    cdef public bint mixed, counted, switched
    cdef public object rows, group, side, history, _pinned_locks, mark, deleted, time, _births
    cdef public object next_moment, next_token_expiry, parts, space, count, last_expired, expired, _past

    cpdef begin(self, mark)
    cpdef advance(self, now)
    cpdef head(self, key)
    cpdef version(self, key, now=*)
    cpdef load(self, key, now=*)
    @cython.locals(state=SharedState)
    cpdef put(self, key, value, effect=*)
    cpdef store(self, effect)
