import cython

from multiraft.messages cimport AppendAcks, Appends

@cython.final
cdef class Inbox:
    cdef public list _taken
    cdef public object weight, _first, _pulses, _liveness, _bulk, _pulses_row, _lane_row

    @cython.locals(piece=list)
    cpdef put(self, peer, lane, items)
    cpdef _put_pulses(self, peer, items)
    cpdef take(self)

cpdef weight_of(items)
