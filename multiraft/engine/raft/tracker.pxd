import cython
from libc.stdint cimport uint64_t

from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.quorum cimport joint_vote

@cython.final
cdef class Tracker:
    cdef public tuple others, _incoming, _outgoing
    cdef public Progress own
    cdef public bint is_joint
    cdef public object _own_id
    cdef public dict progress
    cdef public object config, _max_inflight_messages, _max_inflight_bytes
    cdef public dict votes

    @cython.locals(index=uint64_t, a=Progress, b=Progress, c=Progress, one=uint64_t, two=uint64_t,
        progress=Progress)
    cpdef uint64_t committed(self)
    cpdef Progress find(self, member)
    @cython.locals(reached=list)
    cpdef acknowledged(self, positions, own)
    @cython.locals(known=Progress)
    cpdef install(self, membership, last_index)
    cpdef is_voter(self, member)
    cpdef record_vote(self, member, granted)
    cpdef tally(self)
