import cython
from libc.stdint cimport int64_t, uint64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.sessions cimport Session
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport Message, Run, new_run
from multiraft.native cimport Table
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.queues.log_batch cimport LogBatch
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.replication cimport queue_notices
from multiraft.engine.raft.steady cimport acknowledge, follow, lead, stored

cdef int ACKS, FOLLOW, STORED, WINDOW, FRAME_BYTES_MAX, FRAME_MESSAGES_MAX

@cython.final
cdef class FastPath:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public LogBatch _log
    cdef public Committed _committed
    cdef public object _bindings
    cdef public Attachments _attachments
    cdef public Steps _steps

    @cython.locals(raft=Raft, members=list, routes=dict, anchor_term=int64_t, commit=int64_t, generation=uint64_t,
        group_id=uint64_t, own=object, term=int64_t, anchor=int64_t, peer=Peer, rows=Table)
    cpdef lead(self, Replica group, Run run)
    @cython.locals(raft=Raft)
    cpdef bint forward(self, Replica group, Run run)
    @cython.locals(number=Py_ssize_t, count=Py_ssize_t)
    cpdef list _groups_of(self, Table rows)
    @cython.locals(groups=list, number=Py_ssize_t, at=Py_ssize_t, generation=object, to=object, sender=object,
        term=int64_t, anchor_term=int64_t, anchor=int64_t, commit=int64_t, count=int64_t, size=int64_t, run=Run,
        origin=object, sequence=object, group=Replica, raft=Raft, session=Session, log=RaftLog, message=Message)
    cpdef hear_appends(self, host, Table rows)
    @cython.locals(groups=list, number=Py_ssize_t, group=Replica, term=int64_t, raft=Raft, peer=Peer, log=RaftLog,
        acks=Table)
    cpdef written(self, done)
    @cython.locals(groups=list, number=Py_ssize_t, at=Py_ssize_t, generation=object, to=object, sender=object,
        term=int64_t, index=int64_t, group=Replica)
    cpdef hear_acks(self, host, Table rows)
    cpdef hear_commit(self, host, Replica group, Message message)
    @cython.locals(raft=Raft, log=RaftLog)
    cpdef _acknowledged(self, Replica group, member, int64_t term, int64_t index)
    @cython.locals(raft=Raft)
    cpdef _send_notices(self, Replica group)
