import cython
from libc.stdint cimport int64_t

from multiraft.cluster.routing.range_map cimport RangeMap
from multiraft.engine.groups.admission cimport Admission, Ticket

cdef class Routed:
    cdef public Batch batch
    cdef public Stream stream
    cdef public Ticket ticket
    cdef public bint write, alone, urgent
    cdef public int64_t size
    cdef public object key, span, waiter, carried

@cython.final
cdef class Batch:
    cdef public bint write, ordered
    cdef public int64_t room
    cdef public list requests
    cdef public object range

@cython.final
cdef class Order:
    cdef public Stream chain
    cdef public bint paused, is_serial
    cdef public dict streams
    cdef public int64_t active, room
    cdef public object held, epoch

@cython.final
cdef class Stream:
    cdef public Batch batch
    cdef public Order order
    cdef public int64_t returned, in_flight
    cdef public list queue
    cdef public object range

@cython.final
cdef class Batcher:
    cdef public Admission _admission
    cdef public RangeMap _ranges
    cdef public int64_t pending_bytes
    cdef public bint scheduled
    cdef public list unsent
    cdef public tuple _open
    cdef public object _sender, _batch_bytes, _reserve
    cdef public dict _reserved

    cpdef submit(self, Routed request, Order order=*)
    cpdef _count(self, Routed request, range_)
    cpdef _admit(self, Routed request, range_)
    cpdef schedule(self)
    @cython.locals(batch=Batch)
    cpdef flush(self)
    @cython.locals(stream=Stream)
    cpdef bint _start(self, Routed request, Order order)
    cpdef bint _send_in(self, Stream stream, Routed request, range_)
    @cython.locals(batches=dict, batch=Batch)
    cpdef Batch _add(self, Routed request, range_)
    cpdef finish(self, Routed request, value)
    cpdef _ended(self, Routed request)
    cpdef _start_held(self, Order order)
    cpdef _advance(self, Stream stream)
    cpdef _send_queued(self, Stream stream)

cpdef bint _joins(Routed request, Batch batch)
