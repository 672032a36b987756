import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.elections cimport Elections, timer_is_out
from multiraft.engine.liveness.heartbeats cimport Heartbeats
from multiraft.engine.liveness.sessions cimport Attachment, Session
from multiraft.engine.liveness.steps cimport Steps
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.quorum cimport joint_vote

cdef int TICK, WINDOW

@cython.final
cdef class Quiescence:
    cdef public Attachments _attachments
    cdef public Heartbeats _heartbeats
    cdef public HostState _host
    cdef public Steps _steps
    cdef public bint _check_quorum
    cdef public dict due
    cdef public list _turns, _rings
    cdef public Elections _elections
    cdef public object _election_ticks

    @cython.locals(turns=list, rings=list, group=Replica, count=Py_ssize_t)
    cpdef go_on(self, deadline)
    cpdef _ring(self, Replica group)
    @cython.locals(raft=Raft, session=Session, log=RaftLog)
    cpdef _tick(self, Replica group)
    cpdef _lie_down(self, Replica group, int64_t since)
    @cython.locals(raft=Raft, log=RaftLog, vouched=dict, progress=Progress, attachment=Attachment,
        absent=tuple, last=int64_t)
    cpdef _may_rest(self, Replica group)
    @cython.locals(group=Replica)
    cpdef count_at_rest(self, attached, leading)
    cpdef _sleep(self, Replica group)
    @cython.locals(peer=Peer)
    cpdef _is_awaited(self, Replica group, member, active)
