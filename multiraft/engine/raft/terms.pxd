from multiraft.messages cimport Message
from multiraft.engine.raft.election cimport in_lease, learn_commit, log_vote
from multiraft.engine.raft.state cimport State

cpdef settle_term(State state, Message message)
cpdef _meet_higher_term(State state, Message message)
