import cython

from multiraft.cluster.machine.answers cimport BudgetedQuery
from multiraft.cluster.routing.routes cimport Routes
from multiraft.engine.groups.replica cimport Replica

@cython.locals(group=Replica)
cpdef Replica replica_for(Routes router, key, bint may_write, bint stale)

cdef class DirectCall:
    cdef public Replica _group
    cdef public bint listening
    cdef public object _caller, _key

    cpdef start(self)
    cpdef fail(self, error)
    cpdef _start(self)
    cpdef _step(self, value)
    cpdef bint _end(self)
    cpdef _answer(self, result)

cdef class DirectProposal(DirectCall):
    cdef public object _data, _queued

    cpdef bint _end(self)
    cpdef _start(self)
    @cython.locals(group=Replica)
    cpdef _propose(self, token)
    cpdef _step(self, value)
    cpdef _result_of(self, value)

cdef class DirectProposalOnce(DirectProposal):
    cdef public object _idempotency_key, _router, _token

    cpdef _start(self)
    cpdef _step(self, value)
    cpdef _result_of(self, value)
    cpdef fail(self, error)

cdef class DirectQuery(DirectCall):
    cdef public BudgetedQuery _budgeted
    cdef public bint _stale
    cdef public object _request, _router

    cpdef _start(self)
    @cython.locals(group=Replica)
    cpdef _step(self, value)
    @cython.locals(budgeted=BudgetedQuery)
    cpdef bint _end(self)
