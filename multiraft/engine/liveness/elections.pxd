import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.leader_balance cimport first_voter
from multiraft.engine.liveness.steps cimport Steps
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.inbox cimport Inbox
from multiraft.engine.raft.election cimport start_campaign

@cython.final
cdef class Elections:
    cdef public HostState _host
    cdef public Inbox _inbox
    cdef public Sender _sender
    cdef public Steps _steps
    cdef public dict _standing, _strays, _withdrawn
    cdef public object _election_ticks, _new, _line, _giving_way
    cdef public set _waiting, _needed

    cpdef timed_out(self, Replica group)
    cpdef asked(self, Replica group, request)
    cpdef leader_changed(self, Replica group)
    @cython.locals(group=Replica)
    cpdef admit(self)
    @cython.locals(group=Replica)
    cpdef _free(self, Peer peer, piece, lost)

cpdef timer_is_out(Replica group)
cpdef _is_led(Replica group, Peer peer)
cpdef _stands(Replica group)
