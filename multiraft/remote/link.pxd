import cython
from libc.stdint cimport int64_t

from multiraft.remote.frames cimport Frames
from multiraft.remote.lanes cimport Lane
from multiraft.values cimport loads

@cython.final
cdef class Request:
    cdef public bytes body
    cdef public Py_ssize_t lane
    cdef public double timeout_s, wait_s, called_at, queued_at, sent_at, deadline
    cdef public bint is_cancellable, is_done, is_abandoned, is_overdue, occupies_replica, is_repeat
    cdef public object id, message, signal, when_overdue, result, error, connection

cdef class Link:
    cdef public Frames frames
    cdef public dict _sent
    cdef public list _lanes, _abandoned, idle
    cdef public int64_t _size, _last_id, _unsent, transactions
    cdef public double answered_at, _served_at, _now, _heard_at, _pinged_at, _opened_at, _withdrew_at, _upgrade_at
    cdef public bint is_retired, _is_flushing, _is_ticking, _wants_hints, _has_served
    cdef public object _on_hint, may_be_replaced, on_suspect, on_silent, _target, _remote, _driver, hello, closed
    cdef public object _ping, _body_bytes_max, _upgrades, _cancel_tick, _websocket

    @cython.locals(calls=Lane, lane=Lane)
    cpdef start(self, Request request)
    cpdef _flush_soon(self)
    @cython.locals(lane=Lane, request=Request)
    cpdef _flush(self)
    @cython.locals(lane=Lane, size=int64_t)
    cpdef _send(self, Request request)
    cpdef _answer(self, Request request, body)
    @cython.locals(lane=Lane, size=int64_t)
    cpdef _finish(self, Request request, error)
    cpdef _receive(self, Frames frames, data)
