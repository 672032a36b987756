import cython
from libc.stdint cimport int64_t

@cython.final
cdef class _Budget:
    cdef public int64_t held
    cdef public dict deferred
    cdef public object lock, shares, lines

@cython.final
cdef class BudgetedQuery:
    cdef public _Budget _budget
    cdef public int64_t _size
    cdef public bint _is_released, _is_slow
    cdef public object _group, _interrupt, _request, _turns

    cpdef run(self, query)
