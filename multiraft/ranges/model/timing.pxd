cpdef timing_in(checks)
