import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Ticket:
    cdef public Admission _admission
    cdef public int64_t _count
    cdef public double stretch, _since, _among, _age_s, _aged_at, _waited_s, _owner_since
    cdef public bint _is_exempt
    cdef public object _owner

    cpdef end(self, int64_t count=*)

@cython.final
cdef class Admission:
    cdef public Ticket _shared
    cdef public dict _tickets, _held, _abandoned, _slow
    cdef public int64_t running, waiting, _ended
    cdef public double limit, due_at, _timer_at, latency_s, delay_s, _now, _looked_at, _swept_at, _filled_at
    cdef public double _ages, _squares, _among, _sweep_s, _rate, _stretch, _base_s, _overload_until, _timeouts_until, _warm_at, _ended_at
    cdef public double _loop_load, _worker_load, _disk_load, _standing_since, _stood_at, _waited_s
    cdef public bint is_batching
    cdef public object _host, _read_clock, _last_owner, _slack, _overload, patience, lines, unavailable

    cpdef int64_t room(self, owner)
    @cython.locals(ticket=Ticket)
    cpdef Ticket enter(self, owner, int64_t count=*)
    cpdef Ticket join(self, owner, int64_t count)
    cpdef wait(self, owner, request)
    cpdef _leave(self, Ticket ticket, int64_t count)
    cpdef int64_t _extra(self, owner)
    cpdef int64_t _share(self)
