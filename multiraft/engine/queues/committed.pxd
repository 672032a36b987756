import cython

from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Run
from multiraft.engine.raft.steady cimport take_committed

@cython.final
cdef class Committed:
    cdef public dict inline "inline_", blocking, awaited, others
    cdef public object _clock, _hope_ticks, _leaderless, _hope

    cpdef add(self, Replica group, list runs)
    @cython.locals(runs=list)
    cpdef take(self, Replica group)
    cpdef leader_changed(self, Replica group)
