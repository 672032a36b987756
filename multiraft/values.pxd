cpdef loads(data)
cpdef copied(value)
