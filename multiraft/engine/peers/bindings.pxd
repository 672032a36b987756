import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica, has_say_in
from multiraft.messages cimport Message
from multiraft.engine.peers.routes cimport Routes
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.inbox cimport Inbox
from multiraft.engine.queues.log_batch cimport LogBatch

@cython.final
cdef class _Binding:
    cdef public object host_id, first_words

@cython.final
cdef class Bindings:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public Routes _routes
    cdef public Inbox _inbox
    cdef public LogBatch _log
    cdef public object _host_id
    cdef public dict _under_way
    cdef public set _told

    cpdef admit(self, peer, Replica group, Message message)
    cpdef _bind(self, peer, Replica group, sender)
    @cython.locals(message=Message)
    cpdef _bound(self, Replica group, sender)
