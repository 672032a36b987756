import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.prefetch cimport prefetch
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.pulses cimport Pulses
from multiraft.engine.liveness.quiescence cimport Quiescence
from multiraft.engine.liveness.steps cimport Steps
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.queues.inbox cimport Inbox
from multiraft.engine.queues.log_batch cimport LogBatch
from multiraft.engine.queues.results cimport Results
from multiraft.engine.scheduler.applied cimport Applied
from multiraft.engine.scheduler.apply cimport Applier
from multiraft.engine.scheduler.pass_plan cimport PassPlan
from multiraft.engine.scheduler.ready cimport ReadyHandler
from multiraft.engine.scheduler.receive cimport Dispatcher
from multiraft.engine.scheduler.requests cimport Requests

cdef int TURN, WINDOW

@cython.final
cdef class Scheduler(HostState):
    cdef public double _thawed_at, _beaten_cpu_s
    cdef public object _cpu_clock
    cdef public Applied _applied
    cdef public Applier _applier
    cdef public Attachments _attachments
    cdef public Committed _committed
    cdef public Dispatcher _dispatcher
    cdef public Inbox _inbox
    cdef public LogBatch _log
    cdef public Pulses _pulses
    cdef public Quiescence _quiescence
    cdef public ReadyHandler _ready
    cdef public Requests _requests
    cdef public Results _results
    cdef public Sender _sender
    cdef public Steps _steps
    cdef public PassPlan _plan
    cdef public bint _still, _collecting, _catching_up
    cdef public object _roll_call
    cdef public object _store, pass_cpu, _ticker, _beat_timer, _tick_after, shrinker, _stopped
    cdef public object machine_access, _greetings, _routes, _bindings, questions, clocks, stalls, _balance
    cdef public object slowness, _catch_up, probation, machine_work
    cdef public object elections, joining, _removals, _staging, splits, _conf_changes, _snapshots, upgraded
    cdef public object _installer, _snapshot_sender, arrears

    @cython.locals(ready=object)  # its method is passed as a value
    cpdef run_pass(self)
    cpdef _make_calls(self, deadline)
    cpdef _receive(self, deadline)
    cpdef _count_tick(self, started, deadline)
    cpdef _is_behind(self, now)
    @cython.locals(committed=Committed)
    cpdef _has_more(self, started)
    @cython.locals(dirty=list, log=LogBatch, group=Replica, count=Py_ssize_t, late=bint)
    cpdef _take_turns(self, deadline)
    @cython.locals(committed=Committed, results=Results)
    cpdef _send_and_feed(self, deadline)
    @cython.locals(peer=Peer)
    cpdef _send(self)
    cpdef receive(self, peer, lane, items)
