from multiraft.messages cimport Message
from multiraft.raft.election cimport campaign, learn_commit
from multiraft.raft.leader cimport become_leader
from multiraft.raft.state cimport State

cpdef on_vote(State state, Message message)
