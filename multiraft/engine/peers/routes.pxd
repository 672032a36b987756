import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica, has_say_in
from multiraft.messages cimport Run
from multiraft.engine.peers.greetings cimport Greetings
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender

@cython.final
cdef class Routes:
    cdef public Greetings _greetings
    cdef public HostState _host
    cdef public Sender _sender
    cdef public dict _groups, _shared
    cdef public object _events, _host_id
    cdef public set near, far

    @cython.locals(listed=Peer)
    cpdef connect(self, Replica group)
    @cython.locals(route=Peer, home=Peer)
    cpdef settle(self, Replica group)
    @cython.locals(peer=Peer)
    cpdef _point(self, Replica group, dict changed)
    @cython.locals(peer=Peer)
    cpdef _home(self, Replica group, member, Peer listed)
    @cython.locals(run=Run)
    cpdef resend(self, Replica group)
    @cython.locals(group=Replica, route=Peer)
    cpdef _lost(self, Peer peer, piece)
