import cython

from multiraft.engine.groups.replica cimport Replica
from multiraft.messages cimport Appends, Message, Run
from multiraft.engine.peers.peer cimport Peer

@cython.final
cdef class Sender:
    cdef public dict _groups, peers
    cdef public list sending
    cdef public object _transport, lost_messages

    @cython.locals(peer=Peer, run=Run)
    cpdef route(self, Replica group, Message message)
    cpdef queue(self, Peer peer)
    @cython.locals(lost=list, peer=Peer, sending=list, items=list)
    cpdef flush(self)
    @cython.locals(peer=Peer)
    cpdef Peer peer(self, address)
