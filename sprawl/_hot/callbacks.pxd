cdef class ConnectionCallbacks:
    cdef void flush(self)
    cpdef void dismiss(self)


cdef class ReadCallbacks:
    cdef void wake(self)
    cdef void take_scan_turn(self)
