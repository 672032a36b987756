import cython

from multiraft.engine.raft.tracker cimport Tracker

@cython.final
cdef class ReadQueue:
    cdef public dict _acknowledged, _sent_ticks, _promised
    cdef public list _waiting
    cdef public object _position, postponed

    cpdef add(self, index, sender, context)
    cpdef acknowledge(self, member, position, Tracker tracker)
    cpdef recheck(self, Tracker tracker)
    @cython.locals(waiting=list, confirmed=list)
    cpdef _confirmed(self, Tracker tracker)
    cpdef clear(self)

cpdef encode_position(position)
cpdef decode_position(context)
