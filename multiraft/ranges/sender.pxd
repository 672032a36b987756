import cython

from multiraft.cluster.routing.routes cimport Routes

@cython.final
cdef class Sender:
    cdef dict __dict__  # lets the simulator hold a call of `request`
    cdef public Routes router
    cdef public object proposer, replicas, peers, host, tasks, small_bytes, batcher, counts, coordinator
    cdef public object legacy, _flusher

    cpdef submit(self, request, order=*)
    cpdef send(self, batch)
    cpdef finish(self, batch, outcomes)

@cython.final
cdef class _Writes:
    cdef public Sender _sender
    cdef public list _entry
    cdef public object _batch

    cpdef start(self)
    cpdef _finish(self, outcomes)

@cython.final
cdef class _Reads:
    cdef public Sender _sender
    cdef public object _batch, _group

    cpdef start(self)
    @cython.locals(sender=Sender, requests=list)
    cpdef resolve(self, outcomes)
