import cython

@cython.final
cdef class RangeMap:
    cdef public list _starts, _ranges
    cdef public object _source, epoch

    @cython.locals(ends=list)
    cpdef find(self, key)
