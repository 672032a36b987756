import cython

from multiraft.messages cimport Message, Run
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.ready cimport Ready
from multiraft.engine.raft.replication cimport queue_notices
from multiraft.engine.raft.state cimport State
from multiraft.engine.raft.unstable cimport Unstable

@cython.locals(log=RaftLog, unstable=Unstable, committed=list, runs=list, read_states=list, messages=list,
    responses=list, answer=Message)
cpdef Ready take_ready(State state)
@cython.locals(committed=list, run=Run)
cpdef _take_committed(State state, allow_unstable)
cpdef _take_hard_state(State state)
cpdef _take_soft_state(State state)
cpdef _write_report(State state, snapshot)
