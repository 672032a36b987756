import cython

from multiraft.messages cimport Message
from multiraft.engine.raft.election cimport start_campaign
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.ready cimport ReadState
from multiraft.engine.raft.state cimport State

cpdef _hear(State state, leader)
cpdef on_commit(State state, Message message)
@cython.locals(log=RaftLog)
cpdef handle_commit(State state, Message message)
cpdef on_proposal(State state, Message message)
cpdef _forward(State state, Message message)
cpdef on_read(State state, Message message)
cpdef on_read_answer(State state, Message message)
cpdef on_append(State state, Message message)
cpdef handle_append(State state, Message message)
