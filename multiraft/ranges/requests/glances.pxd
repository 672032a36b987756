import cython

from multiraft.ranges.machine.paging cimport Effort

@cython.final
cdef class Glances:
    cdef public object _ready, _reader
    cdef public bint _is_closed

    @cython.locals(glance=_Glance)
    cpdef start(self, read, waiter, owner, barriers)
    cpdef _add(self, _Glance glance)
    @cython.locals(glance=_Glance, effort=Effort, room=Py_ssize_t)
    cpdef bint _read_some(self)

@cython.final
cdef class _Glance:
    cdef public Glances _glances
    cdef public object _read, _waiter, owner
    cdef public Py_ssize_t _left

    cpdef read(self, Effort effort)
