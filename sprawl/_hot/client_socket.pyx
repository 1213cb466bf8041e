# cython: language_level=3, freethreading_compatible=True
"""The output, flow control and closing of one client connection."""

from sprawl._hot.callbacks cimport ConnectionCallbacks
from sprawl._hot.port cimport Port
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, read_clock

from sprawl.limits import CLOSE_TIMEOUT_S, WRITE_PROGRESS_BYTES_MIN, WRITE_STALL_TIMEOUT_S


cdef class ClientSocket(ConnectionCallbacks):
    """The part of a connection that its proxy and its log reads use. ``Protocol`` adds the input."""

    def __cinit__(self, Port port):
        self.port = port
        self.is_reading = True

    @property
    def peer(self):
        """Address and port of the client."""
        return self.address

    @property
    def is_forwarded(self):
        """Whether the peer is another node that proxies for the client."""
        return self.hops > 0

    @property
    def is_closing(self):
        """Whether further writes would be dropped."""
        return not self.is_open or self.transport.is_closing()

    @property
    def is_output_throttled(self):
        """Whether streams wait for the read quota."""
        return self.throttle is not None

    def write(self, data):
        """Queue response bytes, or drop them if the connection is closed."""
        if self.is_open:
            self.send(data)

    cdef void send(self, object data):
        self.flush()
        self.transport.write(data)
        if self.is_metered:
            self.charge_output(len(data))

    cdef void flush(self):
        """Write the response that waits for the end of the tick. Call before any write or close."""
        if self.deferred is not None:
            data, self.deferred = self.deferred, None
            if not self.is_closing:
                self.transport.write(data)

    cdef void charge_output(self, Py_ssize_t size):
        """Charge output to the read quota, and pause a stream that exceeds it."""
        if self.throttle is not None:
            self.throttle.extend(size)
        elif wait_ns := self.connection.charge_read(size, self.port.now()):
            self.throttle = ReadThrottle(self, wait_ns)
        if self.throttle is not None:
            self.throttle_output()

    cdef void set_unsent(self, Py_ssize_t unsent):
        """Record the unread response bytes. Pass 0 once the write buffer is within its limit."""
        cdef Port port = self.port
        if unsent == self.unsent:
            return
        port.engine.add_unsent(unsent - self.unsent)
        self.unsent = unsent
        # Only the node with the client's socket can measure its progress.
        if unsent and not self.hops:
            self.write_due_ns = read_clock(CLOCK_MONOTONIC) + <long long>WRITE_STALL_TIMEOUT_S * SECOND_NS
            port.stalled.add(self)
        else:
            port.stalled.discard(self)

    cdef void check_write_progress(self):
        """Abort a client that reads too slowly, because its buffer uses a shared budget."""
        cdef Py_ssize_t left = self.transport.get_write_buffer_size()
        if left > self.unsent - <Py_ssize_t>WRITE_PROGRESS_BYTES_MIN:
            self.abort()
        else:
            self.set_unsent(left)

    cdef void set_reading(self, bint wanted):
        wanted = wanted and not self.is_backpressured and not self.is_throttled
        if wanted == self.is_reading or self.transport.is_closing():
            return
        self.is_reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def set_throttled(self, bint is_throttled):
        """Pause or resume reading because of the client's publish quota."""
        self.is_throttled = is_throttled
        self.set_reading(not self.is_paused)

    cpdef void set_backpressure(self, bint is_backpressured):
        """Pause or resume reading because the consumer of the input is backed up."""
        self.is_backpressured = is_backpressured
        self.set_reading(not is_backpressured and not self.is_paused)

    cdef void resume(self):
        self.continue_with(self.connection.resume(self.port.now()))
        self.port.schedule()

    cdef void start_close(self):
        """Close after flushing the write buffer, and start the close timeout."""
        cdef Port port = self.port
        if self.is_draining and self.is_open and not self.hops:
            # Not for a proxy, which must see the response as incomplete.
            out = self.connection.part()
            if out is not None:
                self.send(out)
        self.flush()
        self.transport.close()
        if self.is_open:
            port.receiving.discard(self)
            self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>CLOSE_TIMEOUT_S * SECOND_NS
            port.closing.add(self)

    def abort(self):
        """Close immediately and discard the write buffer."""
        if self.transport is not None:
            self.is_aborted = True
            self.flush()
            self.transport.abort()

    cpdef void dismiss(self):
        """Abort an unresponsive client, and tell any proxy to drop it instead of retrying."""
        if self.hops and not self.port.is_draining:
            self.transport.abort(dismisses=True)
        else:
            self.abort()

    # Implemented by ``Protocol``

    cdef void continue_with(self, object step):
        raise NotImplementedError

    cdef void split_done(self, bytes response, bint closes):
        raise NotImplementedError

    cdef void throttle_output(self):
        raise NotImplementedError

    cdef void resume_output(self):
        raise NotImplementedError


cdef class ReadThrottle:
    """A connection's wait for its read quota. Input, such as acks, is still read meanwhile."""

    def __cinit__(self, ClientSocket client, long long wait_ns):
        self.client = client
        self.wait(wait_ns)

    cdef void extend(self, Py_ssize_t size):
        """Charge the rest of a forwarded batch, which arrives after the pause, and wait for its cost."""
        now_ns = self.client.port.now()
        before_ns = self.client.connection.charge_read(0, now_ns)
        self.remaining_ns += self.client.connection.charge_read(size, now_ns) - before_ns

    cdef void wait(self, long long wait_ns):
        # A long wait is split, because the quota may be raised or the connection closed.
        cdef long long step_ns = min(wait_ns, <long long>SECOND_NS)
        self.remaining_ns = wait_ns - step_ns
        self.client.port.loop.call_later(step_ns / <double>SECOND_NS, self._recheck)

    def _recheck(self):
        cdef ClientSocket client = self.client
        # The user's other streams never extend the wait, or they could starve this one.
        left_ns = min(self.remaining_ns, client.connection.charge_read(0, client.port.now())) if client.is_open else 0
        if left_ns:
            self.wait(left_ns)
            return
        client.throttle = None
        if not client.is_paused:
            client.resume_output()
