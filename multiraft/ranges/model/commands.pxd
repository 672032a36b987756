import cython

from multiraft.ranges.model.effects cimport is_packed
from multiraft.ranges.model.locks cimport Footprint
from multiraft.values cimport loads

@cython.final
cdef class Body:
    cdef public object data, calls, checks, token, max_bytes, chunk, evaluation

@cython.final
cdef class Prepare:
    cdef public object key, now, id, anchor, coordinator, age
    cdef public Body body
    cdef public object locks, expected

@cython.final
cdef class Write:
    cdef public object key, now, id, drops, requests, streams, spans, expected

cpdef requests_in(command)
@cython.locals(fields=list)
cpdef body_of(calls, checks=*, token=*, max_bytes=*)
cpdef bint are_built_in(calls)
cpdef bint has_functions(command)
@cython.locals(footprint=Footprint, points=dict)
cpdef Footprint footprint_of(calls, checks, functions)
@cython.locals(footprint=Footprint, points=dict)
cpdef Footprint logged_footprint(Body body)
cpdef list used_keys(Body body)
cpdef Footprint with_locks(Footprint footprint, locks)
cpdef evaluated_body(Body body, guards, outcome, effects, size)
cpdef encode(command, format_=*)
cpdef _encode_write(Write write, format_)
cpdef decode(data)
cpdef bint switches(data)
cpdef bint may_have_functions(bytes data, bint switched)
cpdef _take_expected(list entry, Py_ssize_t length)
cpdef _decode_evaluated(data, list fields, bint prepares)
cpdef _require(bint is_valid)
@cython.locals(write=Write)
cpdef _decode_write(list entry, expected)
@cython.locals(prepare=Prepare)
cpdef _decode_prepare(list fields, expected)
cpdef _decode_request(request)
cpdef _decode_body(data, bint prepares)
@cython.locals(at=Py_ssize_t)
cpdef bint _has_shape(array, tuple shape)
cpdef bint _are_all(array, test)
cpdef bint _is_time(value)
cpdef bint _is_key(value)
cpdef bint _is_optional_bytes(value)
