import cython
from libc.stdint cimport int64_t, uint64_t

from multiraft.messages cimport Message
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.read_index cimport ReadQueue
from multiraft.engine.raft.ready cimport ReadState
from multiraft.engine.raft.tracker cimport Tracker

cdef class State:
    # What the steady case needs comes first, so that it lies in few cache lines.
    cdef public RaftLog log
    cdef public Tracker tracker
    cdef public int64_t term, election_elapsed, accepted_commit, accepted_term
    cdef public uint64_t heard_commit
    cdef public object id, vote, leader, role, accepted_vote, accepted_leader, accepted_role, lead_transferee
    cdef public int64_t uncommitted_bytes, term_start, max_message_bytes, max_uncommitted_bytes, ticks
    cdef public list accepted_sizes, messages, responses, read_states
    cdef public dict awaited
    cdef public bint is_learner, is_ordered, lease_given_up, notices_due, beat_due
    cdef public ReadQueue reads
    cdef public object config, quiet_ticks, logger, _random, election_ticks, election_timeout, transfer_context
    cdef public int64_t heartbeat_elapsed, pending_conf_index
    cdef public list advance_messages

    @cython.locals(sizes=list, done=int64_t, last=int64_t, size=int64_t)
    cpdef settle_sizes(self, int64_t applied)
    cpdef bint reserve(self, int64_t size)
    cpdef become_follower(self, term, leader)
    @cython.locals(progress=Progress)
    cpdef reset(self, term)
    cpdef answer_append(self, to, index)
