# cython: overflowcheck=False, nonecheck=False
"""The compiled version of prefetch.py.

It runs no Python code, so nothing can free what it has borrowed. It reads an object only after checking its type.
"""

from multiraft.engine.groups.proposals cimport ProposalTable
from multiraft.engine.groups.reads cimport ReadTable
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Run
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.raft.log cimport RaftLog
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.tracker cimport Tracker
from multiraft.engine.raft.unstable cimport Unstable

cdef enum:
    WINDOW = 16
    TURN = 1, FOLLOW = 2, STORED = 4, ACKS = 8, APPLY = 16, TICK = 32
    MEMBERS_MAX = 5
    QUEUE_MAX = 32 * WINDOW

globals().update(WINDOW=WINDOW, TURN=TURN, FOLLOW=FOLLOW, STORED=STORED, ACKS=ACKS, APPLY=APPLY, TICK=TICK)

cdef extern from "Python.h":
    """
    /* A prefetch is only a hint: it never faults, and may reach beyond its object. */
    static inline __attribute__((always_inline)) void fetch(void *at, int bytes) {
        for (int i = 0; i < bytes; i += 64) __builtin_prefetch((void *)((size_t)at + i), 1);
        __builtin_prefetch((void *)((size_t)at + bytes - 1), 1);
    }
    #define type_of(o) ((void *)Py_TYPE((PyObject *)(o)))
    #define is_a(o, t) PyObject_TypeCheck((PyObject *)(o), (PyTypeObject *)(t))
    #define size_of(o) PySequence_Fast_GET_SIZE((PyObject *)(o))
    #define items_of(o) ((void **)PySequence_Fast_ITEMS((PyObject *)(o)))
    """
    void fetch(void *, int)
    void *type_of(void *)
    bint is_a(void *, void *)
    Py_ssize_t size_of(void *)
    void **items_of(void *)


cdef struct Queue:
    # Objects that are being fetched, and whose fields are next. First in, first out makes it level by level.
    void *objects[QUEUE_MAX]
    bint has_items[QUEUE_MAX]  # of a list: its array was fetched too
    int count


cdef inline void follow(Queue *queue, void *each, int size, bint has_items=False) noexcept:
    fetch(each, size)
    if queue.count < QUEUE_MAX:
        queue.objects[queue.count], queue.has_items[queue.count] = each, has_items
        queue.count += 1


cdef inline void in_group(Queue *queue, Replica group, int visit) noexcept:
    follow(queue, <void *>group.raft, 320)
    fetch(<void *>group.id, 32)
    if visit & (TURN | APPLY):
        follow(queue, <void *>group.proposals, 128)
        follow(queue, <void *>group.reads, 48)
    if visit & (TURN | FOLLOW | ACKS | APPLY):
        fetch(<void *>group.machine, 16)
    if visit & (FOLLOW | ACKS | APPLY):
        follow(queue, <void *>group.apply_queue, 40)


cdef inline void in_raft(Queue *queue, Raft raft, int visit) noexcept:
    if visit & APPLY:
        fetch(<void *>raft.log, 112)
    else:
        follow(queue, <void *>raft.log, 112)
    if visit & (TURN | APPLY | TICK):
        fetch(<void *>raft.messages, 24)
        fetch(<void *>raft.responses, 24)
    if visit & TURN:
        fetch(<void *>raft.read_states, 24)
    if raft.term_start and not visit & APPLY:  # it leads
        follow(queue, <void *>raft.tracker, 72)
        if visit & TICK:
            fetch(<void *>raft.reads, 72)
        elif visit & (STORED | ACKS):
            fetch(<void *>raft.accepted_sizes, 40)
            fetch(<void *>raft.awaited, 24)


cpdef prefetch(list groups, Py_ssize_t first, int visit):
    cdef Queue queue
    cdef void *each
    cdef void *kind
    cdef Py_ssize_t at, done = 0
    queue.count = 0
    if 0 <= first < len(groups):
        for at in range(first, min(first + WINDOW, len(groups))):
            follow(&queue, items_of(<void *>groups)[at], 320)
    for at in range(queue.count):
        if is_a(queue.objects[at], <void *>Replica):
            in_group(&queue, <Replica>queue.objects[at], visit)
        done += 1
    while done < queue.count:
        each = queue.objects[done]
        kind = type_of(each)
        if kind == <void *>list:
            if size_of(each) and queue.has_items[done]:
                follow(&queue, items_of(each)[0], 96)
            elif size_of(each):
                fetch(items_of(each), 8)
                follow(&queue, each, 1, True)
        elif kind == <void *>Progress:
            if visit & TICK:
                fetch(<void *>(<Progress>each).attachment, 80)
            elif visit & (TURN | ACKS):
                fetch(<void *>(<Progress>each).inflights, 72)
        elif kind == <void *>tuple:
            for at in range(min(size_of(each), MEMBERS_MAX)):
                follow(&queue, items_of(each)[at], 104)
        elif kind == <void *>Raft:
            in_raft(&queue, <Raft>each, visit)
        elif kind == <void *>RaftLog:
            follow(&queue, <void *>(<RaftLog>each).unstable, 64)
            if visit & (FOLLOW | STORED | ACKS):
                follow(&queue, <void *>(<RaftLog>each)._settled, 40)
        elif kind == <void *>Unstable:
            follow(&queue, <void *>(<Unstable>each).runs, 40)
        elif kind == <void *>Run:
            fetch(<void *>(<Run>each).blob, 56)
            if visit & APPLY:
                fetch(<void *>(<Run>each).sequence, 32)
                fetch(<void *>(<Run>each)._payloads, 32)
        elif kind == <void *>Tracker:
            follow(&queue, <void *>(<Tracker>each).others, 40)
            fetch(<void *>(<Tracker>each).own, 104)
            fetch(<void *>(<Tracker>each)._incoming, 48)
        elif kind == <void *>ProposalTable:
            fetch(<void *>(<ProposalTable>each)._outstanding, 48)
            if visit & TURN:
                follow(&queue, <void *>(<ProposalTable>each).payloads, 40)
                fetch(<void *>(<ProposalTable>each).waiters, 40)
                fetch(<void *>(<ProposalTable>each).changes, 24)
        elif kind == <void *>ReadTable:
            if visit & TURN:
                fetch(<void *>(<ReadTable>each).queued, 24)
            else:
                fetch(<void *>(<ReadTable>each).applying, 24)
        done += 1
