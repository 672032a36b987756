from libc.stdint cimport int64_t

from multiraft.groups.proposals cimport ProposalTable
from multiraft.groups.reads cimport ReadTable
from multiraft.messages cimport Run
from multiraft.raft.core cimport Raft

cdef class Replica:
    cdef public ProposalTable proposals
    cdef public Raft raft
    cdef public ReadTable reads
    cdef public bint dirty, awake, frozen, restoring, applying, asked_snapshot
    cdef public dict warnings, routes
    cdef public int64_t state_since, unsynced, machine_at, replay_to, snapshot_index, attached_term
    cdef public int64_t applied, applied_term, bytes_since_snapshot
    cdef public list apply_queue, capture_waiters
    cdef public object id, meta, hosts, due, attached_to, promised, failed, removed, on_drained
    cdef public object snapshot_file, max_proposal_bytes, max_uncommitted_bytes, snapshot_interval_entries
    cdef public object snapshot_interval_bytes, no_leader_since, told_leader, _watchers, leader_version
    cdef public object member_id, generation, limits, host, membership, log, machine, attached_leader
    cdef public object bytes_before_snapshot, told_term, tail

    cpdef check_running(self)
    cpdef call_hook(self, hook, function, argument)
    cpdef ask(self, request)
