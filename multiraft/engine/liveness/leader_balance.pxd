import cython

from multiraft.engine.groups.replica cimport Replica

@cython.final
cdef class LeaderBalance:
    cdef public dict _missed, _placed
    cdef public list _round
    cdef public object _tick_s, _probation, _round_at, _is_put_off
    cdef public object _backoff, _ticks, _settled_at
    cdef public set _by_hand, _declined, _ours

    cpdef leader_changed(self, Replica group, led)

cpdef first_voter(Replica group)
