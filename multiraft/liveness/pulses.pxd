import cython

from multiraft.groups.host_state cimport HostState
from multiraft.groups.replica cimport Replica
from multiraft.liveness.attachments cimport Attachments
from multiraft.liveness.sessions cimport Session
from multiraft.liveness.steps cimport Steps
from multiraft.messages cimport Message, rows_of
from multiraft.peers.peer cimport Peer
from multiraft.peers.sender cimport Sender
from multiraft.queues.committed cimport Committed
from multiraft.raft.core cimport Raft

@cython.final
cdef class Pulses:
    cdef public Attachments _attachments
    cdef public Committed _committed
    cdef public HostState _host
    cdef public Sender _sender
    cdef public Session _pacemaker
    cdef public Steps _steps
    cdef public bint paced
    cdef public dict _groups
    cdef public object _bindings, _host_id, session_changes

    @cython.locals(peer=Peer, session=Session, rows=list)
    cpdef hear(self, host, pulse)
    cpdef _hear_row(self, host, Session session, what, group_id, generation, term, leader, last)
    @cython.locals(group=Replica, raft=Raft, message=Message)
    cpdef _hear_committed(self, Session session, group_id, generation, term, commit)
    @cython.locals(group=Replica)
    cpdef _answered(self, questions)
    @cython.locals(session=Session, queued=list, pulses=list, peer=Peer)
    cpdef flush(self)
