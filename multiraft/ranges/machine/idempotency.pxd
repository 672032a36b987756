from multiraft.ranges.machine.keyspace cimport Keyspace

cpdef _row(keys, anchor, key)
cpdef check_unused(Keyspace keys, token)
cpdef remember(Keyspace keys, token, results)
