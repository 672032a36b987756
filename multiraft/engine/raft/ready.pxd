import cython

from multiraft.messages cimport Message, Run

@cython.final
cdef class SoftState:
    cdef public object leader, role

@cython.final
cdef class ReadState:
    cdef public object index
    cdef public object context

@cython.final
cdef class Ready:
    cdef public object soft_state
    cdef public object hard_state
    cdef public list read_states
    cdef public list runs
    cdef public object snapshot
    cdef public list committed
    cdef public list messages
    cdef public list responses
    cdef public bint must_sync
