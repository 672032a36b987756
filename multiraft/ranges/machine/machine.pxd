import cython

from multiraft.ranges.machine.keyspace cimport Keyspace
from multiraft.ranges.model.commands cimport decode, switches
from multiraft.ranges.state.shared cimport SharedState

@cython.locals(keys=Keyspace, state=SharedState)
cpdef list _apply_all(machine, entries)
cpdef _apply(machine, Keyspace keys, entry)
@cython.locals(row=bytes)
cpdef _note_keys(machine, SharedState state)
cpdef _applied(machine, Keyspace keys, index)
