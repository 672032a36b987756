import cython

@cython.final
cdef class SharedState:
    cdef public bint _in_batch
    cdef public dict writes, field_writes, _staged, _machines
    cdef public list abandoned, _after_write
    cdef public object format, database, cleaner, spaces, ordered, freed, orphans, _failure, _format_lock
    cdef public object written, unlocked

    cpdef find(self, row)
