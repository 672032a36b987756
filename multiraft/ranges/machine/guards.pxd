from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.machine.receipts cimport Pending
from multiraft.ranges.model.effects cimport unpack

cpdef recorded(Keyspace keys, Pending pending, id_, evaluation, expected)
cpdef bint _hold(Keyspace keys, Pending pending, id_, guards, expected)
