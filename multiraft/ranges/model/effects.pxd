import cython

cpdef list pack(effect)
cpdef unpack(packed)
cpdef put_effect(key, value)
cpdef bint is_packed(packed, bint may_splice=*)
cpdef bint _is_up_to(number, highest)
@cython.locals(written=Py_ssize_t, deleted=Py_ssize_t)
cpdef field_bytes(effect)

@cython.final
cdef class Layer:
    cdef public dict fields, _hidden
    cdef public list _sorted
    cdef public object _below, last, replaced, version

    cpdef add(self, effect)
    cpdef cover(self, item, is_fixed=*)
