import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.elections cimport Elections
from multiraft.engine.liveness.leader_balance cimport LeaderBalance
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport Message, Run
from multiraft.engine.peers.routes cimport Routes
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.queues.log_batch cimport LogBatch
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.raft.ready cimport ReadState, Ready
from multiraft.engine.scheduler.fast_path cimport FastPath
from multiraft.engine.scheduler.requests cimport Requests

@cython.final
cdef class ReadyHandler:
    cdef public HostState _host
    cdef public object _ticker
    cdef public LogBatch _log
    cdef public Committed _committed
    cdef public Sender _sender
    cdef public Routes _routes
    cdef public Attachments _attachments
    cdef public Steps _steps
    cdef public Elections _elections
    cdef public LeaderBalance _balance
    cdef public object _staging, _snapshot_sender, _installer
    cdef public FastPath _fast_path
    cdef public Requests _requests

    @cython.locals(held_back=dict, raft=Raft, proposals=ProposalTable)
    cpdef turn(self, Replica group)
    @cython.locals(message=Message, state=ReadState)
    cpdef _handle(self, Replica group, Ready ready)
    @cython.locals(group=Replica)
    cpdef written(self, after_sync, stored)
    @cython.locals(run=Run)
    cpdef _write(self, Replica group, Ready ready)
    cpdef _leader_changed(self, Replica group)
