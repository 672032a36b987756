import cython

@cython.final
cdef class Write:
    cdef public object key, now, id, drops, requests, streams, spans

cpdef requests_in(command)
@cython.locals(fields=list)
cpdef body_of(calls, checks=*, token=*, max_bytes=*)
cpdef encode(command, format_=*)
cpdef _encode_write(Write write, format_)
cpdef decode(data)
cpdef bint switches(data)
cpdef _require(bint is_valid)
@cython.locals(write=Write)
cpdef _decode_write(list entry)
cpdef _decode_request(request)
cpdef _decode_body(data, bint prepares)
@cython.locals(at=Py_ssize_t)
cpdef bint _has_shape(array, tuple shape)
cpdef bint _are_all(array, test)
cpdef bint _is_time(value)
cpdef bint _is_key(value)
cpdef bint _is_optional_bytes(value)
