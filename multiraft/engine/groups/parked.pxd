cdef class ParkedTask:
    cdef public object _task, _result, times
