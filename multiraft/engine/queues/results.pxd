import cython

from multiraft.engine.groups.host_state cimport HostState

@cython.final
cdef class Results:
    cdef public HostState _host
    cdef public dict groups
    cdef public object piece, _pause, _latest, _latest_at, _company_until

    cpdef see(self, groups, tick)
