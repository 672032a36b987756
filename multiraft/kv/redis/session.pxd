import cython
from libc.stdint cimport int64_t

from multiraft.kv.redis.replies cimport Found, Pending, Planned, Written

@cython.final
cdef class Session:
    cdef public bint resp3, allowed, closing, overflowed, _reading, _chained, _alone, has_given_up, has_more
    cdef public int64_t open, open_sets, reply_bytes, _expected_bytes, _sent_bytes, subscription_bytes
    cdef public int64_t wanted_bytes
    cdef public set deferred
    cdef public bytes _first_key, _start_key, _end_key, next_key
    cdef public object large_reply, _postponed, _scope, login
    cdef public object server, number, address, _has_hung_up, _pipeline, wake, name, replies, total
    cdef public object _repeating, _multi, _selection, _watched, blocked, subscriptions

    cpdef held_bytes(self)
    cpdef queued_bytes(self)
    cpdef running_bytes(self)
    cpdef charge(self, int64_t size)
    @cython.locals(window=int64_t)
    cpdef bint has_capacity(self)
    cpdef bint defers(self, Pending reply, int64_t size)
    @cython.locals(size=int64_t, decayed=int64_t)
    cpdef end(self, Pending reply, data)
    cpdef ready(self)
    cpdef bint take(self, words)
    cpdef bint _follows(self, bytes key)
    cpdef bint _must_wait(self, bint write, key)
    cpdef _submit(self, Pending reply)
