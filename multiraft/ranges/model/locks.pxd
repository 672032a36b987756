import cython

@cython.final
cdef class Footprint:
    cdef public dict points
    cdef public list spans

@cython.final
cdef class ConflictIndex:
    cdef public dict _all, _by_key, _spanning

    @cython.locals(footprint=Footprint)
    cpdef add(self, member)
    cpdef remove(self, member)
    cpdef bint covers(self, key)
    cpdef bint covers_any(self, keys)

@cython.final
cdef class Lock:
    cdef public object id, anchor, coordinator, age, mark
    cdef public Footprint footprint
    cdef public object intents, chunk, slot
    cdef object __weakref__

    cpdef list encode(self)
