import cython
from libc.stdint cimport int64_t, uint64_t

from multiraft.messages cimport Message, Run
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.read_index cimport encode_position
from multiraft.engine.raft.state cimport State

cpdef broadcast_heartbeat(State state)
@cython.locals(committed=int64_t, beats=list, progress=Progress, commit=int64_t)
cpdef take_beats(State state)
@cython.locals(index=uint64_t, log=RaftLog)
cpdef bint advance_commit(State state)
cpdef announce_commit(State state)
cpdef announce_to(State state, member)
@cython.locals(awaited=dict, progress=Progress)
cpdef queue_notices(State state)
@cython.locals(progress=Progress)
cpdef broadcast_append(State state)
cpdef send_append(State state, member, Progress progress, even_empty)
cpdef ask_again(State state, member, Progress progress)
