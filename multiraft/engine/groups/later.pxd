from multiraft.engine.groups.parked cimport ParkedTask

cdef class Later:
    cdef public bint _known
    cdef public object _value, _error, _waiter
