import cython

from multiraft.ranges.machine.guards cimport recorded
from multiraft.ranges.machine.receipts cimport Pending
from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.model.commands cimport Write

@cython.locals(outcomes=list, applied=Py_ssize_t, size=Py_ssize_t, stopped=list, keys=Keyspace)
cpdef write(machine, Pending pending, Write entry)
cpdef bint _is_plainly_admitted(machine, Pending pending, body)
@cython.locals(keys=Keyspace)
cpdef _commit(machine, Pending pending, id_, body, expected)
@cython.locals(keys=Keyspace)
cpdef _run(machine, Pending pending, id_, body, max_bytes, expected)
