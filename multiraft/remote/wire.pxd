cpdef tuple decode_request(body)
