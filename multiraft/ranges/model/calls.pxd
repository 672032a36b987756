cpdef check_key_count(count)
