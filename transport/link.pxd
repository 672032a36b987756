import cython
from libc.stdint cimport int64_t

from multiraft.transport.lane_writer cimport LaneWriter
from multiraft.transport.wire cimport encode_frames

@cython.final
cdef class Link:
    cdef public Link _shares
    cdef public LaneWriter _writer
    cdef public int64_t _frames, _bytes, _dropped, _sessions
    cdef public object address, lane, _dialer, _bounds, _receiver, _random, _links, _pace, _hello, _ip, _over
    cdef public object _sharing, _scope, _session, _outbox, _reason, _version, _patience_times, _opened_at
    cdef public object _stalled_early, _found, _met, refusal, _backlog

    @cython.locals(frames=list, writer=LaneWriter)
    cpdef send(self, items)
