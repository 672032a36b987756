import cython
from libc.stdint cimport int64_t

from multiraft.engine.groups.admission cimport Admission, Ticket
from multiraft.remote.frames cimport Frames
from multiraft.runtime.poller cimport Standby

cdef class Connection:
    cdef object __weakref__
    cdef public Admission _admission
    cdef public Frames _frames
    cdef public Standby _writer
    cdef public dict _requests
    cdef public list _reservations
    cdef public int64_t _quiet_s, _held, _buffered, _backlog
    cdef public bint _is_closing, _withdraws, _has_windowed
    cdef public object _upgraded, _stream, _service, _memory, _replies, _socket, _tls, _read_from, _sessions
    cdef public object _last_id, _unsent, _rest, _drained, _scope, _idle_s, _slow_down_at, _guided, _nursery

    cpdef _hold(self, int64_t size, bint force=*)
    cpdef _drop(self, int64_t size)
    @cython.locals(frames=Frames, request=_Request)
    cpdef _receive(self, data)
    cpdef _refusal(self)
    cpdef _start(self, _Request request, bytes body)
    cpdef _admit(self, _Request request)
    cpdef start_queued(self, _Request request)
    cpdef start_admitted(self, _Request request)
    cpdef _charge(self, _Request request, int64_t size)
    cpdef reply(self, _Request request, reply, reservation=*)
    cpdef _hint(self, _Request request)
    cpdef _add(self, id_, bytes reply, reservation=*)
    cpdef _release(self, list reservations, int64_t backlog)

@cython.final
cdef class _Request:
    cdef public Connection _connection
    cdef public Ticket ticket
    cdef public int64_t size
    cdef public bint listening, has_hint
    cdef public object id, message, owner, last_reply, scope, run

    cpdef resolve(self, results)
    cpdef fail(self, error)
