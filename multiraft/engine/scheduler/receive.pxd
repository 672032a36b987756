import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.heartbeats cimport Heartbeats
from multiraft.engine.liveness.pulses cimport Pulses
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport AppendAcks, Appends, Message
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.inbox cimport Inbox
from multiraft.engine.scheduler.fast_path cimport FastPath
from multiraft.engine.scheduler.requests cimport Requests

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
