import cython

from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.machine.paging cimport Effort

cpdef bint _is_get(sender, call)

@cython.locals(part=_Part, parts=dict)
cpdef bint start_gets(sender, calls, waiter)

@cython.final
cdef class _Part:
    cdef public object group, _range, _machine, mark
    cdef public list places

    cpdef _whole(self)
    cpdef machine(self)

@cython.locals(part=_Part, keys=Keyspace, values=list)
cpdef _read_gets(calls, list parts, now_ms, Effort effort)
