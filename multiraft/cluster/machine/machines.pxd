cpdef check_format(data)
cpdef _check_keyed(data)
cpdef pack(key, data, token=*)
