import cython

from multiraft.messages cimport Message, Run
from multiraft.raft.leader_reads cimport confirm_reads, on_read
from multiraft.raft.progress cimport Progress
from multiraft.raft.replication cimport advance_commit, announce_commit, announce_to, broadcast_heartbeat
from multiraft.raft.state cimport State

@cython.locals(progress=Progress)
cpdef tick(State state)
@cython.locals(progress=Progress)
cpdef on_heartbeat_response(State state, Message message)
