from libc.stdint cimport int64_t

from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.reads cimport ReadTable
from multiraft.messages cimport Run
from multiraft.engine.raft.core cimport Raft

cdef class Replica:
    # What the steady case needs comes first, so that it lies in few cache lines.
    cdef public Raft raft
    cdef public object id, failed, member_id, generation, hosts, attached_to, machine
    cdef public dict routes
    cdef public bint dirty, awake, frozen, restoring, applying, asked_snapshot, catching_up
    cdef public int64_t unsynced, attached_term
    cdef public ProposalTable proposals
    cdef public ReadTable reads
    cdef public list apply_queue
    cdef public int64_t piece_entries, result_bytes
    cdef public double call_s, untallied_s
    cdef public object membership, tail, on_drained, log, host, removed
    cdef public int64_t machine_at, replay_to, snapshot_index, applied, applied_term, bytes_since_snapshot
    cdef public int64_t snapshot_interval_entries, snapshot_interval_bytes, untallied, state_since, due
    cdef public int64_t max_proposal_bytes, max_uncommitted_bytes, _proposals_applied
    cdef public object attached_leader
    cdef public dict warnings
    cdef public list capture_waiters
    cdef public object meta, promised, snapshot_file, no_leader_since, told_leader, _watchers, leader_version
    cdef public object limits, bytes_before_snapshot, told_term

    cpdef check_running(self)
    cpdef call_hook(self, hook, function, argument)
    cpdef ask(self, request)

cpdef bint has_say_in(Replica group, member_id)
