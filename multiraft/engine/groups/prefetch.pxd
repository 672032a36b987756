cpdef prefetch(list groups, Py_ssize_t first, int visit)
