import cython
from libc.stdint cimport int64_t

from multiraft.messages cimport Message, Run
from multiraft.engine.raft.election cimport in_lease
from multiraft.engine.raft.leader_reads cimport recheck_reads
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.outgoing cimport take_ready
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.replication cimport advance_commit, announce_commit, send_append, take_beats
from multiraft.engine.raft.state cimport State
from multiraft.engine.raft.terms cimport settle_term
from multiraft.engine.raft.unstable cimport Unstable

@cython.final
cdef class Raft(State):

    cpdef step(self, Message message)
    cpdef _step(self, Message message)
    cpdef tick(self)
    cpdef take_beats(self)
    cpdef bint hear_beat(self, leader, int64_t term, int64_t commit)
    @cython.locals(progress=Progress)
    cpdef hear_beat_ack(self, member, term)
    cpdef waited(self, int64_t ticks)
    cpdef slept(self, ticks, promises=*)
    cpdef Run propose(self, Run run)
    cpdef read_index(self, context)
    @cython.locals(log=RaftLog, unstable=Unstable)
    cpdef bint has_ready(self)
    cpdef ready(self)
    @cython.locals(log=RaftLog)
    cpdef bint applied_to(self, int64_t index, int64_t weight)

cpdef _on_write_report(State state, Message message)
