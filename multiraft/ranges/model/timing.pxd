import cython

from multiraft.ranges.model.locks cimport Footprint

cpdef timing_in(checks)

@cython.final
cdef class Window:
    cdef public Footprint _held
    cdef public object _now_ms, start, end, time, _offered, _reads, _outdated

    cpdef narrow(self, start, end)
    cpdef bint holds_all(self, locks)
    cpdef _latest(self)
