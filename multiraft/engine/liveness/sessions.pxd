import cython
from libc.stdint cimport int64_t

from multiraft.engine.peers.peer cimport Peer

@cython.final
cdef class Attachment:
    cdef public Session session
    cdef public int64_t term, told
    cdef public object group, member, progress, since

@cython.final
cdef class Session:
    cdef public Peer peer
    cdef public bint lane_up, queued, over, is_open, _hello_due, _beat_due, _answer_due
    cdef public dict led, followed
    cdef public list _rows, _questions
    cdef public object _new_half, host_id, other, lease_ticks, patience_ticks, _beat, half, _sent
    cdef public object _received, _heard, _answered, acked, acked_at, _flying, _asked, _urgent
    cdef public int64_t silent
    cdef public object unanswered

    cpdef say(self, what, group, generation, term, leader, last)
    cpdef ask(self, attachment, context)
    @cython.locals(pulses=list, rows=list)
    cpdef pulses(self, tick)
    cpdef _pulse(self, rows, beat, urgent, ack=*)
    cpdef follows(self, pulse)
    @cython.locals(answered=list)
    cpdef hear_ack(self, beat)
    cpdef hear_beat(self, beat, urgent)
