from sprawl._hot.callbacks cimport ConnectionCallbacks
from sprawl._hot.port cimport Port

# Step kinds returned by the engine. They must match the native bindings.
cdef enum:
    COLD = 1
    UPGRADE = 2
    WAIT = 3
    STREAM = 4
    CLOSE = 5
    FULL = 6
    BEGUN = 7
    HELD = 8
    FORWARD = 9
    LEADERLESS = 10
    SPLIT = 11
    AUTHENTICATE = 12
    DENY = 13
    NEW_CLIENT = 14


cdef class ClientSocket(ConnectionCallbacks):
    cdef Port port
    # The engine's HTTP state machine.
    cdef object connection
    cdef object transport
    cdef object address
    # How many times the requests were forwarded before reaching this node.
    cdef int hops
    # Authenticates requests (``sprawl.edge.access.authentication``). None if they need no credential.
    cdef readonly object guard
    # Input and output are charged to the client's quotas, which may pause either.
    cdef public bint is_metered
    cdef bint is_throttled
    # None unless streams wait for the read quota.
    cdef ReadThrottle throttle
    # A response that is written at the end of the tick, or None.
    cdef bytes deferred
    # The deadline for receiving the current request or for closing, or 0.
    cdef long long due_ns
    # Unread response bytes, counted only while the write buffer is over its limit.
    cdef Py_ssize_t unsent
    cdef long long write_due_ns
    cdef bint is_open
    cdef bint is_aborted
    cdef bint is_draining
    cdef bint has_eof
    cdef readonly bint is_paused
    cdef bint is_reading
    # Reading is paused by backpressure from the upstream node or the upgrade handler.
    cdef bint is_backpressured

    cdef void send(self, object data)
    cdef void charge_output(self, Py_ssize_t size)
    cdef void set_unsent(self, Py_ssize_t unsent)
    cdef void check_write_progress(self)
    cdef void set_reading(self, bint wanted)
    cpdef void set_backpressure(self, bint is_backpressured)
    cdef void resume(self)
    cdef void start_close(self)
    cdef void continue_with(self, object step)
    cdef void split_done(self, bytes response, bint closes)
    cdef void throttle_output(self)
    cdef void resume_output(self)


cdef class ReadThrottle:
    cdef ClientSocket client
    # The wait that remains after the current timer.
    cdef long long remaining_ns

    cdef void extend(self, Py_ssize_t size)
    cdef void wait(self, long long wait_ns)
