import cython

from multiraft.ranges.machine.execution cimport packed_effect
from multiraft.ranges.machine.forecast cimport Forecast, is_predictable
from multiraft.ranges.model.commands cimport are_built_in, decode, encode, evaluated_body, has_functions
from multiraft.ranges.model.commands cimport Body, Prepare, Write, may_have_functions, used_keys
from multiraft.ranges.model.effects cimport unpack
from multiraft.ranges.model.timing cimport timing_in

@cython.final
cdef class Evaluator:
    cdef public Forecast forecast
    cdef public bint _sent_back
    cdef public Py_ssize_t _room, _most
    cdef public object _machine, _queued, _reached, _term, until

    cpdef Forecast _forecast(self, index, term, applied)
    cpdef _entry(self, Forecast forecast, command)
    cpdef _request(self, Forecast forecast, id_, Body body, bint stores)
    cpdef _load(self, Forecast forecast, id_, Body body, dict items)
    cpdef _run(self, Forecast forecast, Body body, dict items, list guards, list effects)
