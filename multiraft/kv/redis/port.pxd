import cython

from multiraft.kv.redis.connection cimport Connection
from multiraft.kv.redis.session cimport Session

@cython.final
cdef class Port:
    cdef public bint _open_to_all, _closing
    cdef public dict _starved, _listeners, _clients
    cdef public list _ready
    cdef public object _tls, _nursery, _epoll, server, _parting, _reader, _writer
    cdef public object _intake, _shares, _clients_max
    cdef public set _reserving

    @cython.locals(client=Connection, end=double)
    cpdef _read(self)
    @cython.locals(client=Connection, ready=list)
    cpdef _write(self)
    cpdef _served(self, Connection client, events)
    cpdef _queue(self, Connection client)
    @cython.locals(words=list, session=Session, end=double)
    cpdef _go_on(self, Connection client)
    cpdef _answer(self, Connection client)
    cpdef _watch(self, Connection client, events)
