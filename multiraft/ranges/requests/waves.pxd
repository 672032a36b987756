import cython

from multiraft.cluster.routing.batching cimport Batch, Batcher

@cython.final
cdef class Waves:
    cdef public Batcher _batcher
    cdef public Py_ssize_t _in_flight
    cdef public dict _awaited, _probes
    cdef public set _slow
    cdef public object _held, _deadline, _idle

    cpdef sent(self, Batch batch)
    cpdef ended(self, Batch batch)
    @cython.locals(batch=Batch, missing=Py_ssize_t)
    cpdef bint holds(self)
