import cython

from multiraft.cluster.routing.range_map cimport RangeMap
from multiraft.engine.groups.replica cimport Replica

cdef class Routes:
    cdef public RangeMap ranges
    cdef public bint starting
    cdef public dict verbs, written, guided, _learned, _leaders, _informants, _direct
    cdef public object host, _groups, _reading, _relayed, leaving, key_ranges

    @cython.locals(group=Replica)
    cpdef local(self, range_, bint may_write)
    cpdef bint serves(self, Replica group, bint stale=*, bint may_write=*)
    cpdef start_at(self, group, verb, arguments, waiter)
    @cython.locals(asked=_Asked)
    cpdef start_at_group(self, group, verb, arguments)

@cython.final
cdef class _Asked:
    cdef public Routes _router
    cdef public list _asked
    cdef public object _group, _body, later

    cpdef bint ask_next(self)

@cython.final
cdef class _Answer:
    cdef public Routes _router
    cdef public object _group, _key, later
