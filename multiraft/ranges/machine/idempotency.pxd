cpdef _row(keys, anchor, key)
