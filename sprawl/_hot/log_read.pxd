from sprawl._hot.callbacks cimport ReadCallbacks
from sprawl._hot.client_socket cimport ClientSocket
from sprawl._hot.port cimport Port


cdef class LogRead(ReadCallbacks):
    cdef ClientSocket client
    cdef Port port
    # None between reads.
    cdef object reader
    # The read is a long poll, which ends at ``due_ns``.
    cdef bint is_waiting
    cdef long long due_ns
    cdef bint is_fetching
    cdef bint is_scan_queued
    # The reader is parked because the client is not reading.
    cdef bint is_parked
    cdef bint has_heartbeat
    cdef bint pump_scheduled

    cdef void start_poll(self, object reader, long long until_ns)
    cdef void start_stream(self, object reader)
    cdef void resume_stream(self)
    cdef void scan_soon(self)
    cdef void scan(self)
    cdef bint fetch(self)
    cdef void stop(self)
    cdef void complete(self)
    cdef void send_page(self, bytes out)
    cdef void pump(self)
    cdef void pump_soon(self)
    cdef bint renew_heartbeat(self)
    cdef void heartbeat(self)
    cdef void end_stream(self, bint write_ending)
