import cython

from multiraft.messages cimport Message, Run
from multiraft.engine.raft.leader_reads cimport confirm_reads, on_read
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.replication cimport advance_commit, announce_commit, announce_to, ask_again, broadcast_append, broadcast_heartbeat, send_append
from multiraft.engine.raft.state cimport State

@cython.locals(progress=Progress)
cpdef tick(State state)
@cython.locals(progress=Progress)
cpdef on_heartbeat_response(State state, Message message)
cpdef become_leader(State state)
@cython.locals(progress=Progress)
cpdef on_append_response(State state, Message message)
@cython.locals(progress=Progress)
cpdef on_unreachable(State state, Message message)
