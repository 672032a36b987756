import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.admission cimport Admission
from multiraft.engine.groups.budget cimport Budget
from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.sessions cimport Session
from multiraft.engine.raft.core cimport Raft

cdef class HostState:
    cdef public Admission admission
    cdef public Budget budget
    cdef public bint closing, behind, disk_spent, reclaims_leaders, _pass_is_due
    cdef public dict groups, stalled_peers, peer_delays_s, leading, awake, merged, captures, _expected
    cdef public double delay_s, query_s, query_s_max
    cdef public int64_t ticks, overdue_ms
    cdef public list _dirty
    cdef public object replies
    cdef public object config, thread, settings, clock, events, traces, write_probe, read_probe, failure
    cdef public object disk_full, disk_free_bytes, proposal_credit, append_credit, stalled, slow
    cdef public object proposal_bytes_elsewhere, keeper, tally, pending_calls, _runner, _calls
    cdef public object apply_executor, snapshot_executor, file_executor, long_executor, pool, pacer, guard

    cpdef need_pass(self)
    @cython.locals(table=ProposalTable, size=int64_t, limit=int64_t)
    cpdef admit(self, Replica group, data)
    cpdef queue_for_task(self, Replica group, data)
    cpdef queue_for(self, Replica group, data, waiter)
    cpdef mark_dirty(self, Replica group)
    cpdef call_soon(self, call)
    cpdef call_next(self, calls)
    @cython.locals(raft=Raft, slept=int64_t)
    cpdef wake(self, Replica group)
    @cython.locals(session=Session, raft=Raft)
    cpdef count_beats(self, Replica group)
    cpdef tell_leader(self, Replica group)
