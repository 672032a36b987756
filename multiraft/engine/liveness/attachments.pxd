import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.sessions cimport Attachment, Session
from multiraft.messages cimport Message
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.raft.progress cimport Progress

@cython.final
cdef class Attachments:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public list queued
    cdef public object _halves

    cpdef Session session(self, Peer peer)
    cpdef queue(self, Session session)
    @cython.locals(progress=Progress, session=Session)
    cpdef carry(self, Replica group, Message message)
    @cython.locals(peer=Peer)
    cpdef heard(self, Replica group, host)
    cpdef check(self, Replica group)
    @cython.locals(group=Replica)
    cpdef tell(self, Attachment attachment, commit)
