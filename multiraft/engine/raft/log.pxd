import cython
from libc.stdint cimport int64_t

from multiraft.messages cimport Run
from multiraft.engine.raft.unstable cimport Unstable

@cython.final
cdef class RaftLog:
    cdef public Unstable unstable
    cdef public bint _applying_paused, replaying
    cdef public int64_t _applying_bytes, last_index, last_term, committed, applying, applied, _max_apply_bytes
    cdef public list _settled
    cdef public object _storage, _logger

    cpdef commit_to(self, int64_t index)
    @cython.locals(runs=list, written=list, run=Run, unstable=Unstable, settled=list, room=int64_t,
        expected=int64_t, oldest=Run)
    cpdef stable_to(self, int64_t index, int64_t term)
    @cython.locals(unstable=Unstable, last=int64_t, first=int64_t, settled=list, run=Run, weight=int64_t,
        found=list, budget=int64_t)
    cpdef list take_committed(self, bint allow_unstable)
    @cython.locals(settled=list, found=list, run=Run, count=Py_ssize_t, expected=int64_t)
    cpdef list _take_settled(self, int64_t last, int64_t budget)
    cpdef applied_to(self, int64_t index, int64_t weight)
    cpdef term(self, index)
    cpdef matches(self, index, term)
    cpdef up_to_date(self, index, term)
    cpdef append(self, runs)
    @cython.locals(run=Run)
    cpdef merge(self, runs)
