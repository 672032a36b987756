import cython

from multiraft.engine.groups.host_state cimport HostState
from multiraft.engine.groups.replica cimport Replica
from multiraft.engine.liveness.attachments cimport Attachments
from multiraft.engine.liveness.sessions cimport Attachment
from multiraft.engine.liveness.steps cimport Steps
from multiraft.messages cimport Message, rows_of
from multiraft.engine.peers.peer cimport Peer
from multiraft.engine.peers.sender cimport Sender
from multiraft.engine.queues.committed cimport Committed
from multiraft.engine.raft.core cimport Raft
from multiraft.engine.raft.progress cimport Progress
from multiraft.engine.raft.replication cimport take_beats

@cython.final
cdef class Heartbeats:
    cdef public HostState _host
    cdef public Sender _sender
    cdef public object _routes
    cdef public Committed _committed
    cdef public object _bindings
    cdef public Attachments _attachments
    cdef public Steps _steps

    @cython.locals(routes=dict, peer=Peer)
    cpdef gather(self, Replica group)
    @cython.locals(groups=dict, group=Replica, peer=Peer, raft=Raft, beat=Message)
    cpdef hear(self, host, list rows)
    @cython.locals(groups=dict, group=Replica, ack=Message)
    cpdef hear_acks(self, host, list rows)
    @cython.locals(progress=Progress, attachment=Attachment)
    cpdef _tells(self, Replica group, member, commit)
