import cython

from multiraft.transport.frames cimport FrameSplitter
from multiraft.transport.wire cimport decode

@cython.final
cdef class _LaneReader:
    cdef public FrameSplitter _splitter
    cdef public object _server, _lane, _frames, _parts
    cdef public bint _stopped, _crashed
