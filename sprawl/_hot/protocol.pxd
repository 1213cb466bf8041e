from sprawl._hot.callbacks cimport ConnectionCallbacks
from sprawl._hot.port cimport Port
from sprawl._hot.upstream cimport SplitPublish, Upstreams


cdef class Protocol(ConnectionCallbacks):
    cdef object __weakref__
    cdef Port port
    cdef object connection
    cdef object transport
    cdef object address
    cdef readonly object handler
    # Authenticates requests (``sprawl.edge.access.authentication``). None if they need no credential.
    cdef readonly object guard
    # Input and output are charged to the client's quotas, which may pause either.
    cdef public bint is_metered
    cdef bint is_throttled
    # Streams wait for the read quota. Unlike with ``is_paused``, input such as acks is still read.
    cdef readonly bint is_output_throttled
    # The wait for the read quota that remains after the current timer.
    cdef long long output_wait_ns
    # A response that is written at the end of the tick, or None.
    cdef bytes deferred
    cdef object reader
    cdef object waiters
    cdef long long due_ns
    cdef long long opened_ns
    # The time of the last HTTP input, or 0.
    cdef long long input_ns
    # The value of ``input_ns`` when the connection was last found to buffer little input.
    cdef long long checked_input_ns
    # The deadline of a lingering close, or 0. All responses are sent, and input is discarded.
    cdef long long linger_until_ns
    # Unread response bytes, counted only while the write buffer is over its limit.
    cdef Py_ssize_t unsent
    cdef long long write_due_ns
    cdef Py_ssize_t body_bytes
    cdef bint is_open
    cdef bint is_admitted
    cdef bint is_aborted
    cdef readonly bint is_paused
    # The reader is parked because the client is not reading.
    cdef bint is_parked
    cdef bint is_reading
    cdef bint in_slow_path
    cdef bint is_waiting
    cdef bint is_scan_queued
    cdef bint has_heartbeat
    cdef bint is_full
    cdef bint has_eof
    cdef bint is_draining
    cdef bint pump_scheduled
    cdef bint is_held
    # A request waits for a leader of its slot.
    cdef bint is_leaderless
    cdef bint is_fetching
    # A large read has occurred, so the connection uses ``BufferedInput`` if it can.
    cdef bint has_bulk_input
    cdef long long held_since_ns
    # Streams to other nodes. None until the first request is forwarded.
    cdef Upstreams upstreams
    cdef SplitPublish split
    # How many times the requests were forwarded before reaching this node.
    cdef int hops
    # Reading is paused by backpressure from the upstream node or the upgrade handler.
    cdef bint is_backpressured
    cdef bint has_upstream_timer
    cdef long long upstream_timer_ns
    cdef long long upstream_activity_ns

    cpdef void dismiss(self)
    cdef int receive(self, object data, Py_ssize_t size, bint is_shared) except -1
    cdef void start_buffered_input(self)
    cdef void switch_client(self, str address)
    cdef void send(self, object data)
    cdef void flush(self)
    cdef void charge_output(self, Py_ssize_t size)
    cdef void update_upstream_pause(self)
    cdef void resume_output(self)
    cdef void handle_step(self, tuple step)
    cdef void call_guard(self, int kind, tuple arguments)
    cdef bint is_forwarding(self)
    cdef void forward(self, tuple requests)
    cdef void forward_eof(self)
    cdef void upstream_data(self, bytes data)
    cdef object open_upstream(self, object node_id, object sink)
    cdef void upstream_released(self)
    cdef void upstream_lost(self, object unseen, bint is_clean, bint has_ended)
    cpdef void set_backpressure(self, bint is_backpressured)
    cdef void start_split(self, object split)
    cdef void split_done(self, bytes response, bint closes)
    cdef void start_upstream_timer(self, long long since_ns)
    cdef bint is_upstream_timer_due(self, long long now) noexcept
    cdef void check_upstream_timeout(self, long long now)
    cdef void hold(self)
    cdef void fail_held(self)
    cdef void commit_advanced(self)
    cdef void retry_leaderless(self)
    cdef void release(self)
    cdef void resume(self)
    cdef void continue_with(self, object step)
    cdef void start_close(self)
    cdef void start_lingering_close(self)
    cdef void extend_linger(self)
    cdef void check_input(self)
    cdef bint has_stalled_line(self, long long now)
    cdef bint is_responding(self)
    cdef void time_out(self)
    cdef void set_unsent(self, Py_ssize_t unsent)
    cdef void check_write_progress(self)
    cdef void set_reading(self, bint wanted)
    cdef void wake_waiters(self)
    cdef void wake(self)
    cdef void scan_soon(self)
    cdef void take_scan_turn(self)
    cdef void scan(self)
    cdef bint fetch(self)
    cdef void stop_reading_log(self)
    cdef void complete_read(self)
    cdef void send_page(self, bytes out)
    cdef void pump(self)
    cdef void pump_soon(self)
    cdef bint renew_heartbeat(self)
    cdef void heartbeat(self)
    cdef void end_stream(self, bint write_ending)
    cdef void drain(self)
