import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Run
from multiraft.native cimport new_entry

@cython.final
cdef class Work:
    cdef public Replica group
    cdef public list configured, runs
    cdef public int64_t last, weight
    cdef public object capture, fed
    cdef public bint frozen
    cdef public dict refused
    cdef public object results, chunks, error, method, check
    cdef public bint is_reserve
    cdef public double took_s, capture_s

    cpdef run(self)
    cpdef take_state(self)
    @cython.locals(group=Replica, entries=list, fed=list, run=Run, fresh=Run)
    cpdef _apply(self)

@cython.locals(index=int64_t, term=object)
cpdef add_entries(list entries, Run run)
cpdef double piece_seconds(double fixed_s)
@cython.locals(entry_s=double, fixed_s=double, seconds=double, most=int64_t)
cpdef size_next_piece(Replica group, int64_t count, double took_s, double batch_s)
@cython.locals(host=HostState)
cpdef measure_results(Replica group, results, int64_t count)
