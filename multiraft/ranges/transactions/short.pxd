import cython

from multiraft.ranges.model.commands cimport Body, encode
from multiraft.ranges.model.timing cimport Window
from multiraft.ranges.requests.request cimport Request
from multiraft.ranges.requests.sender cimport Sender
from multiraft.ranges.transactions.work cimport Work
from multiraft.values cimport loads

@cython.final
cdef class ShortAttempts:
    cdef public Sender sender
    cdef public dict active, waiting
    cdef public list _answered, _granted
    cdef public object running, finish, take_over, _after_wait, _standby

    cpdef answered(self, _Entry entry)

@cython.final
cdef class ShortAttempt:
    cdef public ShortAttempts _attempts
    cdef public Sender _sender
    cdef public Request request
    cdef public Window window
    cdef public Work own
    cdef public Py_ssize_t _awaited, _repeats
    cdef public bint has_prepared
    cdef public dict spans, results
    cdef public list unprepared
    cdef public object _proposer, _home, batch, holder, anchor, id, commit, answer, unresolved, error, written_bytes

    cpdef hear(self, _Entry entry)
    cpdef _leave(self)
    cpdef _send(self, entry, part)
    cpdef Body _body(self, Work work, token, max_bytes)
    cpdef bint _fits(self, range_, Body body, more_bytes)
    cpdef _prepare(self)
    cpdef _send_prepares(self, parts)
    cpdef _prepared(self, Work work, answer)
    cpdef _prepare_again(self)
    cpdef bint _commits(self)
    cpdef _decided(self, answer)
    cpdef _resolved(self, span, covered)

cpdef bint _is_success(answer)
cpdef bint _has_met_lock(answer)

@cython.final
cdef class _Entry:
    cdef public ShortAttempt attempt
    cdef public bint listening
    cdef public object part, answer
