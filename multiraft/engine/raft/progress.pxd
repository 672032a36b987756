import cython
from libc.stdint cimport int64_t

from multiraft.engine.raft.inflights cimport Inflights

@cython.final
cdef class Progress:
    cdef public Inflights inflights
    cdef public bint appended, answered, flow_paused, recent_active, is_learner, needed_snapshot
    cdef public int64_t match, next, sent_commit, silent_beats, heard_tick, pending_snapshot
    cdef public object state, attachment, held_answer

    cpdef start_over(self, match, next_index)
    cpdef become_probe(self)
    cpdef become_replicate(self)
    cpdef _enter(self, state)
    cpdef sent_entries(self, last, size)
    cpdef acknowledge(self, index)
