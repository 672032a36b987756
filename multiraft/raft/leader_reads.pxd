import cython

from multiraft.messages cimport Message
from multiraft.raft.ready cimport ReadState
from multiraft.raft.replication cimport announce_to
from multiraft.raft.state cimport State

cpdef on_read(State state, Message message)
cpdef _confirms_itself(State state, Message message)
@cython.locals(answer=Message)
cpdef _answer(State state, index, sender, context)
