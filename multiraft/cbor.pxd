import cython
from libc.stdint cimport int64_t

@cython.locals(offset=int64_t, end=int64_t, size=int64_t)
cpdef bint has_more_items(data, Py_ssize_t items_max)
