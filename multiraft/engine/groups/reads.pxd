import cython

@cython.final
cdef class Round:
    cdef public object context
    cdef public list waiters
    cdef public object asked_at

@cython.final
cdef class ReadTable:
    cdef public dict _rounds
    cdef public list queued, applying
    cdef public object _timeouts, deadline

    cpdef ask(self, context, now)
    @cython.locals(asked=Round)
    cpdef confirmed(self, context, index, applied)
    @cython.locals(lost=list, asked=Round, r=Round)
    cpdef ask_again(self, before)
    cpdef ask_late_again(self, now, election_s)
