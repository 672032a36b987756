import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.admission cimport Admission, Ticket
from multiraft.engine.groups.budget cimport Budget
from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.reads cimport ReadTable
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Message, Run, run_of
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.scheduler.evaluation cimport evaluated
from multiraft.engine.scheduler.fast_path cimport FastPath

@cython.final
cdef class Requests:
    cdef public Budget _budget
    cdef public FastPath _fast_path
    cdef public HostState _host
    cdef public Sender _sender
    cdef public bint crowded
    cdef public object _results, _elections
    cdef public dict _waiting, held_back, deferred, _handed_over, _waiting_for_batch
    cdef public int64_t proposed_runs
    cdef public list queries, waiting_for_log
    cdef public set _waited_for_log
    cdef public object _failures, _splits, _staging, _config, _clock, _executor, _sequence, _context
    cdef public object crowd_groups

    @cython.locals(taken=int64_t, raft=Raft, table=ProposalTable, payloads=list, waiters=list, run=Run,
        logged=Run, first=int64_t, term=int64_t, leads=bint, leaves=bint, admission=Admission, ticket=Ticket)
    cpdef propose(self, Replica group, bint log_is_behind, int64_t room=*)
    cpdef _waits_for_batch(self, Replica group)
    cpdef ask(self, Replica group)
    @cython.locals(late=list, table=ProposalTable, reads=ReadTable)
    cpdef _expire(self, Replica group, now)
    @cython.locals(raft=Raft, run=Run, host=HostState, placed=Run)
    cpdef step_forwarded(self, Replica group, Message message)

cpdef _is_outside(Replica group)
