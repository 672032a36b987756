cpdef _decode(data)
