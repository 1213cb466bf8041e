from sprawl._hot.client_socket cimport ClientSocket
from sprawl._hot.log_read cimport LogRead
from sprawl._hot.upstream cimport Proxy, SplitPublish


cdef class Protocol(ClientSocket):
    cdef object __weakref__
    cdef Py_ssize_t serial
    cdef readonly object handler
    # None until the first long poll or stream.
    cdef LogRead read
    # None until the first request is forwarded.
    cdef Proxy proxy
    cdef SplitPublish split
    cdef object waiters
    cdef long long opened_ns
    # The time of the last HTTP input, or 0.
    cdef long long input_ns
    # The value of ``input_ns`` when the connection was last found to buffer little input.
    cdef long long checked_input_ns
    # The deadline of a lingering close, or 0. All responses are sent, and input is discarded.
    cdef long long linger_until_ns
    cdef Py_ssize_t body_bytes
    cdef bint is_admitted
    cdef bint in_slow_path
    cdef bint is_full
    cdef bint is_held
    cdef long long held_since_ns
    # A request waits for a leader of its slot.
    cdef bint is_leaderless
    # A large read has occurred, so the connection uses ``BufferedInput`` if it can.
    cdef bint has_bulk_input

    cdef int receive(self, object data, Py_ssize_t size, bint is_shared) except -1
    cdef void start_buffered_input(self)
    cdef void handle_step(self, tuple step)
    cdef void switch_client(self, str address)
    cdef void call_guard(self, int kind, tuple arguments)
    cdef void start_split(self, object split)
    cdef void hold(self)
    cdef void fail_held(self)
    cdef void commit_advanced(self)
    cdef void retry_leaderless(self)
    cdef void release(self)
    cdef void start_lingering_close(self)
    cdef void extend_linger(self)
    cdef void check_input(self)
    cdef bint has_stalled_line(self, long long now)
    cdef bint has_open_response(self)
    cdef bint is_forwarding(self)
    cdef bint is_polling(self) noexcept
    cdef bint is_streaming_log(self) noexcept
    cdef void time_out(self)
    cdef void wake_waiters(self)
    cdef void drain(self)
