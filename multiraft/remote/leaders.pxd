import cython

from multiraft.remote.hints cimport Hints
from multiraft.remote.link cimport Link, Request

@cython.final
cdef class Leaders:
    cdef public Hints hints
    cdef public dict links
    cdef public object remote, driver, _dialled, on_silent, _last_dialled

    @cython.locals(link=Link)
    cpdef link_for(self, key, is_stale)

cdef class HintedLink(Link):
    cdef public Leaders _leaders
    cdef public double _busy_until, used_at
    cdef public bint _may_return
    cdef public object _address, failover

    @cython.locals(own_s=double)
    cpdef start(self, Request request)
