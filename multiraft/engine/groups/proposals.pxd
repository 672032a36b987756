import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.admission cimport Ticket
from multiraft.engine.groups.budget cimport Budget
from multiraft.messages cimport Run

@cython.final
cdef class Outstanding:
    cdef public Run run
    cdef public int64_t term
    cdef public list waiters
    cdef public int64_t tries
    cdef public bint resent
    cdef public Ticket ticket

@cython.final
cdef class ProposalTable:
    cdef public list payloads, waiters, again, changes
    cdef public dict _outstanding
    cdef public Budget _budget
    cdef public bint waiting_for_batch, is_held, has_waited
    cdef public int64_t held_bytes, carried_bytes, proposed_term, last_words
    cdef public object outcomes, _withdrawn, deadline
    cdef public int64_t dead_term
    cdef public dict _taken, _appended
    cdef public list _completing
    cdef public object _carried_term, _taken_term

    @cython.locals(under_way=dict)
    cpdef worth_waiting(self, enough)
    cpdef queue(self, payload, waiter)
    @cython.locals(total=int64_t, kept=list, outstanding=Outstanding, payloads=list, waiters=list,
        count=int64_t)
    cpdef take_queued(self, int64_t most=*)
    @cython.locals(new=Outstanding)
    cpdef proposed(self, Run run, int64_t term, list waiters, int64_t tries=*, Ticket ticket=*)
    @cython.locals(found=Outstanding, waiters=list, rest=Run, number=Py_ssize_t)
    cpdef applied(self, Run run, results, at_once=*)
    cpdef take_forwarded(self, Run run, term)
    cpdef took_forwarded(self, Run run)
    cpdef bint has_room(self, int64_t size, int64_t limit)
    cpdef carry(self, Run run, term, last)
    cpdef carried(self, Run run)
    cpdef _let_go(self, int64_t size)
