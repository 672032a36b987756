from multiraft.messages cimport Message
from multiraft.engine.raft.state cimport State

cpdef start_campaign(State state, kind)
cpdef campaign(State state, kind)
cpdef _become_candidate(State state)
cpdef _become_pre_candidate(State state)
cpdef in_lease(State state)
cpdef on_vote_request(State state, Message message)
cpdef learn_commit(State state, Message message)
cpdef log_vote(State state, Message message, granted)
