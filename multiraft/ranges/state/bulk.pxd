import cython

@cython.locals(rows=list, values=list, row=bytes, data=bytes, room=Py_ssize_t, at=Py_ssize_t)
cpdef read_block(iterator)

@cython.locals(index=list, row=bytes, key=bytes, data=bytes, at=Py_ssize_t)
cpdef index_rows(space, list rows, list values)

@cython.locals(row=bytes, data=bytes, at=Py_ssize_t, plain=int, head_bytes=Py_ssize_t, is_item=bint)
cpdef check_items(list rows, list values)
