from sprawl._hot.callbacks cimport ReadCallbacks
from sprawl._hot.timing cimport Histogram, NodeTime
from sprawl._hot.watches cimport Watches


cdef class Port:
    cdef object engine
    cdef object host
    cdef object loop
    cdef object caps
    cdef object reserve
    cdef bint is_hot
    cdef bint is_draining
    cdef bint tick_scheduled
    # The monotonic time until which commits that nothing waits for are deferred.
    cdef long long defer_until_ns
    cdef bint has_defer_timer
    # The loop time by which an extended tick ends, or 0 if the tick has not been extended.
    cdef double extend_until_s
    cdef bint has_extension_timer
    # The length of ``held`` before the last commit released its responses.
    cdef Py_ssize_t expected_count
    # The length of ``held`` before the last poll, or -1 if responses have been released since.
    cdef Py_ssize_t polled_count
    cdef NodeTime time
    cdef unsigned long long next_id
    cdef object consumers
    cdef object serve_consumer
    cdef object wake_committer
    cdef object read_disk
    cdef object start_key_lookups
    cdef object read_remote
    cdef object send_remote_requests
    cdef object client_address
    cdef object is_trusted_proxy
    cdef object open_stream
    cdef object new_guard
    # The buffer that connections with ``BufferedInput`` read into. None until there is one.
    cdef bytearray shared_buffer
    cdef Histogram receive_time
    cdef Histogram deliver_time
    cdef Histogram tick_time
    cdef Watches watches
    cdef set connections
    # Connections that are receiving a request head or body.
    cdef set receiving
    # Pending page reads.
    cdef set waiting
    # Connections that are flushing before they close.
    cdef set closing
    # Connections whose write buffer is over its limit.
    cdef set stalled
    # Connections whose responses wait for a commit.
    cdef list held
    # Connections with a response to write at the end of the tick.
    cdef list deferring
    # Connections whose next request waits for a slot leader or for a key lookup.
    cdef list leaderless
    # Whether there has been work that needs frequent ticks, and the callback for the next such work.
    cdef bint has_activity
    cdef object on_activity
    # Proxies with a timer, in the order in which they were queued.
    cdef object forwarding
    # Streaming reads, in heartbeat order.
    cdef object streams
    # Page reads that have more to scan.
    cdef object scanning
    cdef bint is_scan_scheduled

    cdef long long now(self) noexcept
    cdef void note_activity(self)
    cdef void schedule(self)
    cdef void commit_tick(self, long long now_ns)
    cdef void add_progress(self)
    cdef bint extend_tick(self)
    cdef list take_held(self)
    cdef bint fetch(self, object reader, object callback)
    cdef void scan_soon(self, ReadCallbacks read)
    cdef void schedule_scan(self)
