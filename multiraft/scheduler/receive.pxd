import cython

from multiraft.groups.host_state cimport HostState
from multiraft.groups.prefetch cimport prefetch
from multiraft.groups.replica cimport Replica
from multiraft.liveness.heartbeats cimport Heartbeats
from multiraft.liveness.pulses cimport Pulses
from multiraft.liveness.steps cimport Steps
from multiraft.messages cimport AppendAcks, Appends, Message
from multiraft.peers.sender cimport Sender
from multiraft.queues.inbox cimport Inbox
from multiraft.scheduler.fast_path cimport FastPath
from multiraft.scheduler.requests cimport Requests

cdef int ACKS, TURN, WINDOW

@cython.final
cdef class Dispatcher:
    cdef public HostState _host
    cdef public Inbox _inbox
    cdef public object _ticker
    cdef public Sender _sender
    cdef public object _bindings
    cdef public Heartbeats _heartbeats
    cdef public Pulses _pulses
    cdef public object _elections
    cdef public Steps _steps
    cdef public object _joining, _questions, _removals
    cdef public FastPath _fast_path
    cdef public Requests _requests
    cdef public list late_reads

    @cython.locals(groups=dict, items=list, group=Replica, ahead=list, number=Py_ssize_t)
    cpdef hear_piece(self)
    cpdef _hear_request(self, Replica group, Message message)
