import cython

from multiraft.groups.host_state cimport HostState
from multiraft.groups.replica cimport Replica
from multiraft.liveness.attachments cimport Attachments
from multiraft.messages cimport Message
from multiraft.peers.bindings cimport Bindings
from multiraft.peers.peer cimport Peer
from multiraft.peers.sender cimport Sender
from multiraft.raft.core cimport Raft

@cython.final
cdef class Steps:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public object _routes
    cdef public Bindings _bindings
    cdef public Attachments _attachments
    cdef public object _balance, _catch_up
    cdef public dict _orders

    @cython.locals(host=HostState, route=Peer, raft=Raft)
    cpdef hear(self, peer, Replica group, Message message)
    cpdef step(self, Replica group, Message message)
    @cython.locals(raft=Raft)
    cpdef _step_raft(self, Replica group, Message message)
    @cython.locals(message=Message)
    cpdef release(self, Replica group, responses)
    cpdef moved(self, Replica group)
