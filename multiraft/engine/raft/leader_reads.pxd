import cython

from multiraft.messages cimport Message
from multiraft.engine.raft.read_index cimport decode_position
from multiraft.engine.raft.ready cimport ReadState
from multiraft.engine.raft.replication cimport announce_to
from multiraft.engine.raft.state cimport State

cpdef on_read(State state, Message message)
cpdef _confirms_itself(State state, Message message)
cpdef _serve(State state, sender, context)
cpdef _ask_quorum(State state, sender, context)
cpdef _holds_lease(State state)
cpdef confirm_reads(State state, Message message)
cpdef recheck_reads(State state)
@cython.locals(answer=Message)
cpdef _answer(State state, index, sender, context)
