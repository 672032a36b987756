import cython

from multiraft.groups.host_state cimport HostState
from multiraft.groups.replica cimport Replica, has_say_in
from multiraft.messages cimport Message
from multiraft.peers.routes cimport Routes
from multiraft.peers.sender cimport Sender
from multiraft.queues.inbox cimport Inbox
from multiraft.queues.log_batch cimport LogBatch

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
