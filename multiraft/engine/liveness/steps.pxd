import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.messages cimport Message
from multiraft.engine.peers.bindings cimport Bindings
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.raft.core cimport Raft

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
