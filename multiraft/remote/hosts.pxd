import cython
from libc.stdint cimport int64_t

from multiraft.remote.leaders cimport Leaders
from multiraft.remote.link cimport Request

cdef class Hosts:
    cdef public Leaders _leaders
    cdef public dict _current
    cdef public list _links
    cdef public bint _is_closed
    cdef public object remote, driver, _probe, _checked_at

    cpdef link(self)
    cpdef hinted(self, key, Retry retry, is_stale=*)
    cpdef link_for(self, request, Retry retry)
    cpdef _link_to(self, host)
    @cython.locals(sent=Request)
    cpdef send(self, request, Retry retry)

@cython.final
cdef class Retry:
    cdef public Hosts _hosts
    cdef public int64_t _failures
    cdef public bint may_be_direct, is_direct, may_have_run
    cdef public object attempt_s, hedge_s, wait_s, called_at, _deadline, _refusing, _down, _refusal, _error, _answers
