import cython
from libc.stdint cimport int64_t

from multiraft.messages cimport Message, Run
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.replication cimport advance_commit, announce_commit, announce_to
from multiraft.engine.raft.state cimport State
from multiraft.engine.raft.unstable cimport Unstable

@cython.locals(members=list, committed=int64_t, progress=Progress, log=RaftLog,
    unstable=Unstable, first=int64_t, last=int64_t, weight=int64_t, each=Message)
cpdef lead(State state, Run run)
@cython.locals(last=int64_t, log=RaftLog, unstable=Unstable)
cpdef bint follow(State state, leader, int64_t term, int64_t anchor_term, int64_t anchor, int64_t commit, Run run)
cpdef bint stored(State state, int64_t term, int64_t index)
@cython.locals(log=RaftLog, before=int64_t, progress=Progress)
cpdef acknowledge(State state, member, int64_t term, int64_t index)
@cython.locals(log=RaftLog, runs=list, run=Run, start=int64_t, sizes=list)
cpdef list take_committed(State state)
