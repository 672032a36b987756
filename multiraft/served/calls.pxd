import cython
from libc.stdint cimport int64_t

from multiraft.cluster.routing.direct cimport DirectCall, DirectProposal, DirectProposalOnce, DirectQuery, replica_for
from multiraft.cluster.routing.routes cimport Routes
from multiraft.engine.groups.admission cimport Ticket
from multiraft.engine.groups.replica cimport Replica

@cython.final
cdef class Calls:
    cdef public Routes _router
    cdef public int64_t running
    cdef public object run, located, address, idle_since

    cpdef owner_of(self, request)
    cpdef bint start(self, request, pending)
    @cython.locals(direct=_Direct, group=Replica)
    cpdef bint _start_proposal(self, request, pending)
    @cython.locals(direct=_Direct, group=Replica)
    cpdef bint _start_query(self, request, pending)
    cpdef note_start(self)
    cpdef note_end(self)

@cython.final
cdef class _Direct:
    cdef public Calls _calls
    cdef public DirectCall _call
    cdef public Replica _group
    cdef public object _pending, _request

    cpdef start(self, DirectCall call)
    cpdef Ticket _end(self)
    @cython.locals(group=Replica)
    cpdef resolve(self, value)
