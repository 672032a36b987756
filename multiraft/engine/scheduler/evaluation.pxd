import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Run, run_of
from multiraft.engine.raft.core cimport Raft

@cython.locals(raft=Raft, host=HostState, logged=Run)
cpdef Run evaluated(Replica group, Run run)
