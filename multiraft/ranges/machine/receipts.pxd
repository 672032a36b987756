import cython

from multiraft.ranges.state.shared cimport SharedState

cdef class Receipt:
    cdef public object slot, anchor, mark, spans

cdef class Pending:
    cdef public SharedState _state
    cdef public dict receipts, _by_id
    cdef public list _free
    cdef public object _prefix, horizon, uuid_horizon, torn, clients, locks, _slots

    cpdef _store(self, record)
    cpdef _erase(self, slot)
    cpdef admits(self, id_)
    cpdef add_receipt(self, id_, anchor, mark, spans, outcomes)
    @cython.locals(receipt=Receipt)
    cpdef drop(self, id_)
