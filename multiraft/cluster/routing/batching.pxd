import cython

@cython.final
cdef class Order:
    cdef public dict streams
    cdef public object held, active, epoch

@cython.final
cdef class Stream:
    cdef public Order order
    cdef public list queue
    cdef public object range, returned, in_flight, batch

cpdef _joins(request, batch)
