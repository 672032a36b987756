import cython

@cython.final
cdef class RequestParser:
    cdef public bint more
    cdef public list _words
    cdef public object _data, _offset, _partial, _needed, _count, _size

    cpdef pending_bytes(self)
    cpdef feed(self, data)
    @cython.locals(words=list)
    cpdef next(self, authenticated)
    cpdef _advance(self, offset)
