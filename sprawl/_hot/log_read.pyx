# cython: language_level=3, freethreading_compatible=True
"""The long polls and streams that a connection serves from the log."""

from sprawl._hot.callbacks cimport ReadCallbacks
from sprawl._hot.client_socket cimport ClientSocket
from sprawl._hot.port cimport Port
from sprawl._hot.timing cimport CLOCK_MONOTONIC, read_clock

from functools import partial

from sprawl.limits import STREAM_PULL_BYTES

cdef int PULLS_PER_TURN = 4


cdef inline bint is_blocked(ClientSocket client) noexcept:
    return client.is_paused or client.throttle is not None


cdef class LogRead(ReadCallbacks):
    """Writes a native reader's output to a client. A connection reuses one for all of its reads."""

    def __cinit__(self, ClientSocket client):
        self.client = client
        self.port = client.port

    def __hash__(self):
        # With the default hash, memory addresses would decide the order in which polls time out.
        return hash(self.client)

    cdef void start_poll(self, object reader, long long until_ns):
        """Wait for a page of messages until the node time ``until_ns``."""
        cdef Port port = self.port
        self.reader = reader
        self.is_waiting = True
        self.due_ns = read_clock(CLOCK_MONOTONIC) + until_ns - port.now()
        port.waiting.add(self)
        port.note_activity()
        port.watches.add(reader, None, self)
        if self.fetch():
            return
        if port.is_draining:
            self.complete()
        else:
            self.scan_soon()

    cdef void start_stream(self, object reader):
        self.reader = reader
        if not self.has_heartbeat:
            self.has_heartbeat = True
            self.port.streams.append(self)
        self.port.watches.add(reader, None, self)
        self.pump()

    cdef void resume_stream(self):
        if self.is_parked:
            self.is_parked = False
            self.port.watches.resume(self.reader)
        self.pump()

    cdef void wake(self):
        if self.is_fetching:
            return
        if self.is_waiting:
            if not self.is_scan_queued:
                self.scan()
        elif is_blocked(self.client):
            self.is_parked = True
            self.port.watches.suspend(self.reader)
        else:
            self.pump()

    cdef void scan_soon(self):
        if not self.is_scan_queued:
            self.is_scan_queued = True
            self.port.scan_soon(self)

    cdef void take_scan_turn(self):
        self.is_scan_queued = False
        self.scan()

    cdef void scan(self):
        """Scan the next part of the log and complete the page read if a message matches."""
        if not self.is_waiting:
            return
        out = self.reader.answer(self.port.now(), False)
        if out is not None:
            self.send_page(out)
        elif not self.reader.more:
            # The deadline was extended for reading pages, and that is done.
            self.due_ns = min(self.due_ns, read_clock(CLOCK_MONOTONIC) + self.reader.wait_until_ns - self.port.now())
        elif not self.fetch():
            self.scan_soon()

    cdef bint fetch(self):
        """Start a disk read if the reader needs one. Return whether one is in progress."""
        if self.is_fetching or self.port.read_disk is None:
            return self.is_fetching
        self.is_fetching = self.port.fetch(self.reader, partial(self._fetched, self.reader))
        return self.is_fetching

    def _fetched(self, reader, is_fed):
        if reader is not self.reader:
            return
        self.is_fetching = False
        if not is_fed:
            # The lower tier failed. The client can retry here or on another node.
            if self.is_waiting:
                self.send_page(self.reader.refuse(self.port.now()))
            else:
                self.client.abort()
        elif self.is_waiting:
            self.scan()
        else:
            self.pump()

    cdef void stop(self):
        cdef Port port = self.port
        if self.reader is None:
            return
        port.watches.remove(self.reader)
        port.waiting.discard(self)
        self.reader = None
        self.is_parked = False
        self.is_fetching = False
        self.is_waiting = False

    cdef void complete(self):
        self.send_page(self.reader.answer(self.port.now(), True))

    cdef void send_page(self, bytes out):
        self.stop()
        self.client.send(out)
        if self.client.is_draining:
            self.client.start_close()
        else:
            self.client.resume()

    cdef void pump(self):
        """Stream the reader's output while the write buffer is within its limit."""
        cdef int turn
        cdef long long started
        cdef object reader = self.reader
        cdef long long now
        if reader is None or is_blocked(self.client) or not self.client.is_open or self.is_fetching:
            return
        started = read_clock(CLOCK_MONOTONIC)
        now = self.port.time.value(started)
        for turn in range(PULLS_PER_TURN):
            data = reader.stream(STREAM_PULL_BYTES, now)
            if type(data) is tuple:
                # A zero-copy view of a large batch, with its chunk framing.
                self.client.flush()
                self.client.transport.writelines(data)
                if self.client.is_metered:
                    self.client.charge_output(sum(map(len, data)))
            elif data is not None:
                self.client.send(data)
            if reader.ended and not reader.more:
                self.end_stream(False)
                break
            if is_blocked(self.client) or not reader.more:
                break
            if data is None:
                # The scan limit was reached without a match, or the next records are on disk.
                if not self.fetch():
                    self.pump_soon()
                break
        else:
            self.pump_soon()
        self.port.deliver_time.add(read_clock(CLOCK_MONOTONIC) - started)

    cdef void pump_soon(self):
        if not self.pump_scheduled:
            self.pump_scheduled = True
            self.port.loop.call_soon(self._pump_on)

    def _pump_on(self):
        self.pump_scheduled = False
        if not self.is_waiting:
            self.pump()

    cdef bint renew_heartbeat(self):
        """Return whether the connection stays in the heartbeat queue."""
        self.has_heartbeat = self.reader is not None
        return self.has_heartbeat

    cdef void heartbeat(self):
        if not self.client.is_paused and self.client.is_open and self.reader is not None:
            data = self.reader.heartbeat
            if data is not None:
                self.client.send(data)

    cdef void end_stream(self, bint write_ending):
        reader = self.reader
        self.stop()
        if write_ending:
            ending = reader.ending
            if ending is not None:
                self.client.send(ending)
        if reader.keep_alive and not self.client.is_draining:
            self.client.resume()
        else:
            self.client.start_close()
