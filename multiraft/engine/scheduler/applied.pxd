import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport Run
from multiraft.engine.queues.apply_job cimport Work
from multiraft.engine.queues.results cimport Results

@cython.final
cdef class Applied:
    cdef public Attachments _attachments
    cdef public HostState _host
    cdef public Results _results
    cdef public Steps _steps
    cdef public int64_t entries
    cdef public list _written
    cdef public object _removals, _snapshots

    @cython.locals(group=Replica, proposals=ProposalTable, fresh=Run, run=Run, start=int64_t)
    cpdef applied(self, Work work)
    @cython.locals(run=Run)
    cpdef bint _fits_a_piece(self, Replica group, fed, results)
    @cython.locals(proposals=ProposalTable, run=Run, start=int64_t, end=int64_t, weight=int64_t)
    cpdef applied_runs(self, Replica group, list runs, results)
    cpdef _reached(self, Replica group, int64_t index, int64_t weight, int64_t entries)
