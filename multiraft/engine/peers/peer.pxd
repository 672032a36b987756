import cython
from libc.stdint cimport int64_t

from multiraft.messages cimport AppendAcks, Appends
from multiraft.native cimport Table, new_table

@cython.final
cdef class Peer:
    cdef public object address
    cdef public list liveness, beats, beat_acks, bulk
    cdef public int64_t bulk_bytes
    cdef public Table appends, acks
    cdef public object max_proposal_bytes, protocol
    cdef public bint connected
    cdef public object host_id, left_for
    cdef public bint misfit, listed, kept
    cdef public object groups
    cdef public bint idle
    cdef public list lost
    cdef public object refusals
    cdef public bint queued
    cdef public object session, silent_since
    cdef public bint liveness_lost
    cdef public object lanes, up

    cpdef add_bulk(self, item)
    @cython.locals(rows=Table)
    cpdef Table open_appends(self)
    @cython.locals(rows=Table)
    cpdef Table open_acks(self)
    @cython.locals(items=list)
    cpdef flush(self, transport)
    @cython.locals(items=list)
    cpdef flush_bulk(self, transport)
