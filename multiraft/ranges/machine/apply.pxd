import cython

from multiraft.ranges.machine.receipts cimport Pending
from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.model.commands cimport Write

@cython.locals(outcomes=list, applied=Py_ssize_t, size=Py_ssize_t, stopped=list, keys=Keyspace)
cpdef write(machine, Pending pending, Write entry)
