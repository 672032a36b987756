import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Run
from multiraft.engine.queues.apply_job cimport Work, add_entries, measure_results, piece_seconds, size_next_piece
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.scheduler.applied cimport Applied

cdef int APPLY, WINDOW

@cython.final
cdef class Applier:
    cdef public Applied _applied
    cdef public Committed _committed
    cdef public HostState _host
    cdef public bint behind
    cdef public dict inline "inline_", blocking, _held, _in_workers
    cdef public double _batch_s, inline_s, worker_s
    cdef public object _overdue, _allowance
    cdef public list _divisions, _mergers
    cdef public object _access, _splits, _executor, _clock, _conf_changes, took

    cpdef flush(self, deadline=*)
    @cython.locals(plain=list, done=list, work=Work, count=int64_t, group=Replica, run=Run, timed=bint,
        groups=list, runs=list, number=Py_ssize_t, fed=int64_t, result_bytes=int64_t, is_late=bint,
        began=double, opened=double, before=double, now=double, until=double)
    cpdef _apply_piece(self, deadline)
    @cython.locals(work=Work, fed=int64_t)
    cpdef _run_inline(self, Replica group, list done)
    @cython.locals(queue=list, configured=list, refused=dict, runs=list, weight=int64_t, run=Run,
        taken=int64_t, room=int64_t)
    cpdef Work _next_work(self, Replica group)

@cython.locals(queue=list, run=Run)
cpdef bint _is_plain(Replica group)
@cython.locals(entries=list, run=Run)
cpdef _feed(Replica group, list runs)
