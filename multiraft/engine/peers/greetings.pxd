import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender

@cython.final
cdef class Greetings:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public dict _groups
    cdef public set _greeted

    @cython.locals(route=Peer)
    cpdef greet(self, Replica group, Peer found)
    @cython.locals(found=Peer)
    cpdef greet_everywhere(self, Replica group)
