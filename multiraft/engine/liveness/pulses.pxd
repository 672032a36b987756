import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.sessions cimport Attachment, Session
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport Message
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.raft.core cimport Raft

cdef int FOLLOW, PULSE_FIELDS, WINDOW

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
    cdef public object _bindings, _host_id, session_changes, _probation

    @cython.locals(peer=Peer, session=Session)
    cpdef hear(self, host, pulse)
    @cython.locals(groups=list, number=Py_ssize_t, at=Py_ssize_t)
    cpdef _hear_rows(self, host, Session session, list rows)
    @cython.locals(group=Replica, attachment=Attachment)
    cpdef _hear_attached(self, host, Session session, group_id, generation, term, leader, member)
    @cython.locals(group=Replica, raft=Raft, message=Message)
    cpdef _hear_committed(self, Session session, group_id, generation, int64_t term, int64_t commit)
    @cython.locals(group=Replica)
    cpdef _answered(self, questions)
    @cython.locals(session=Session, queued=list, pulses=list, peer=Peer)
    cpdef flush(self)
