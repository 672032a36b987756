import cython
from libc.stdint cimport int64_t

@cython.final
cdef class Frames:
    cdef public list _batch
    cdef public int64_t _batch_bytes
    cdef public bint has_control
    cdef public object _protocol, _fragments, ended, last_read

    @cython.locals(found=list)
    cpdef list receive(self, data)
    cpdef buffered(self)
    cpdef add(self, id_, body)
    cpdef take(self)
    cpdef _end_message(self)

cpdef list _bodies(message)
