import cython

from multiraft.kv.redis.parser cimport RequestParser
from multiraft.kv.redis.session cimport Session

@cython.final
cdef class Connection:
    cdef public RequestParser _parser
    cdef public Session session
    cdef public bint more, queued
    cdef public list held
    cdef public double taken_at, seen_at
    cdef public object sock, number, _tls, request_bytes, _pieces, _sent, unsent, progress, ended
    cdef public object events, running_bytes, _context

    cpdef receive(self)
    @cython.locals(words=list)
    cpdef next(self)
    cpdef bint count_requests(self)
    cpdef send(self, data)
    cpdef _send(self, data)
