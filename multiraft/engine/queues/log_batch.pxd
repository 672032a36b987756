import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Message, Run

@cython.final
cdef class AfterSync:
    cdef public Replica group
    cdef public object responses, snapshot

@cython.final
cdef class LogBatch:
    cdef public HostState _host
    cdef public int64_t under_way, pass_bytes, waiting_bytes
    cdef public list after_sync, stored, calls, _last_after_sync, _behind
    cdef public object _store, batch, completed

    cpdef append(self, Replica group, Run run, leader)
    @cython.locals(behind=list)
    cpdef flush(self, then)
    @cython.locals(after_sync=list, stored=list, calls=list)
    cpdef _submit_batch(self, then)
    @cython.locals(parts=list)
    cpdef _on_disk(self, after_sync, stored, calls, size, then)
    @cython.locals(host=object)  # its method is passed as a value
    cpdef submit(self, batch, done)
    cpdef hold(self, Replica group, responses, snapshot)
    cpdef record_meta(self, Replica group, then=*)
