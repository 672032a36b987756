from multiraft.messages cimport Message
from multiraft.engine.raft.election cimport campaign, learn_commit
from multiraft.engine.raft.leader cimport become_leader
from multiraft.engine.raft.state cimport State

cpdef on_vote(State state, Message message)
