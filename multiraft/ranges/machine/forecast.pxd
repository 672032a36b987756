import cython

from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.model.commands cimport Body, Write, requests_in
from multiraft.ranges.model.effects cimport Layer, put_effect, unpack

cpdef bint is_predictable(command)

@cython.final
cdef class Forecast:
    cdef public Keyspace keys
    cdef public dict _layers
    cdef public object base, mark, time, torn

    @cython.locals(layer=Layer, keys=Keyspace)
    cpdef load(self, key)
    @cython.locals(layer=Layer)
    cpdef version(self, key)
    cpdef bint is_sure(self, version, base)
    @cython.locals(layer=Layer)
    cpdef store(self, effect)
    cpdef bint begin(self, mark, command)
    cpdef bint has_locks(self)
    cpdef bint refuses(self, Body body)
    cpdef bint add(self, id_, request, expected)
