import cython

from multiraft.statistics cimport Histogram

@cython.final
cdef class PassPlan:
    cdef public double _most_s, last_s, seconds
    cdef public Histogram histogram

    @cython.locals(most_s=double)
    cpdef took(self, double seconds, Py_ssize_t groups)
