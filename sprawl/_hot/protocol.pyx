# cython: language_level=3, freethreading_compatible=True
"""The asyncio protocol of one HTTP connection.

Each socket read is one call into the native engine, which returns response bytes and the next step.
Responses are written in request order: nothing is parsed while a slow-path response, long poll or
stream is open. Reading pauses while the write buffer is over its limit. ``client_socket`` has the
output, ``upstream`` forwards requests, and ``log_read`` serves reads. See docs/design/http.md.
"""

from sprawl._hot.client_socket cimport (
    AUTHENTICATE, BEGUN, CLOSE, COLD, DENY, FORWARD, FULL, HELD, LEADERLESS, NEW_CLIENT, SPLIT, STREAM,
    UPGRADE, WAIT, ClientSocket,
)
from sprawl._hot.log_read cimport LogRead
from sprawl._hot.port cimport Port
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, read_clock
from sprawl._hot.upstream cimport Proxy, SplitPublish

from asyncio import BufferedProtocol

from sprawl.limits import (
    BODY_IDLE_TIMEOUT_S,
    BODY_PROGRESS_BYTES_MIN,
    CLOSE_TIMEOUT_S,
    DEFERRED_RESPONSE_BYTES_MAX,
    HEAD_TIMEOUT_S,
    LINGER_S_MAX,
    PENDING_INPUT_BYTES_MAX,
    SOCKET_READ_BYTES,
    WRITE_BUFFER_BYTES_MAX,
    WRITE_BUFFER_BYTES_RESUME,
)

# The part of a request being received. The values must match the native bindings.
cdef enum:
    INSIDE_HEAD = 1
    INSIDE_BODY = 2

# A read of this size switches the connection to ``BufferedInput``.
cdef Py_ssize_t BULK_READ_BYTES = 32 * 1024
cdef Py_ssize_t DEFERRED_BYTES_MAX = DEFERRED_RESPONSE_BYTES_MAX
cdef Py_ssize_t next_serial = 0


cdef inline bint is_lone_slow_request(object step) except -1:
    """Return whether the engine has only parsed a request. ``serve_slow_request`` then schedules the tick."""
    return type(step) is tuple and (<tuple>step)[1] == COLD and (<tuple>step)[0] is None


cdef int serve_slow_request(Protocol protocol, object request) except -1:
    """Pass a request to the consumer queues, or else to the host."""
    cdef Port port = protocol.port
    if (
        port.serve_consumer is None
        or request.is_sqs
        or request.has_remote_owner
        or not port.serve_consumer(protocol, request)
    ):
        port.schedule()
        port.host.request(protocol, request)
    elif not port.tick_scheduled and (port.consumers.is_write_due or port.engine.is_dirty()):
        # A pull that only waits, with or without deferred acks, needs no tick.
        port.schedule()
    return 0


cdef class Protocol(ClientSocket):
    """One client connection. Implements ``sprawl._hot.interfaces.Connection``."""

    def __cinit__(self):
        global next_serial
        self.serial = next_serial
        next_serial += 1

    def __hash__(self):
        # With the default hash, memory addresses would decide the order of the port's sets.
        return self.serial

    # asyncio.Protocol

    def connection_made(self, transport):
        cdef Port port = self.port
        self.transport = transport
        peer = transport.get_extra_info("peername")
        # Only the node's loopback connections have no peer address.
        self.address = peer[:2] if isinstance(peer, tuple) else ("unknown", 0)
        self.hops = transport.get_extra_info("hops") or 0
        if port.client_address is not None and not self.hops and isinstance(peer, tuple):
            self.address = (port.client_address(peer[0], read_clock(CLOCK_MONOTONIC)), peer[1])
        if port.is_draining or not port.caps.admit(self.address[0], self.hops > 0):
            if port.reserve is not None and not port.is_draining and not self.hops:
                port.reserve(transport)
                return
            # A proxy gets no response: it retries elsewhere or reports that nothing was done.
            if not self.hops or not isinstance(peer, tuple):
                transport.write(port.caps.refusal)
            transport.close()
            return
        self.is_admitted = True
        self.is_open = True
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX, low=WRITE_BUFFER_BYTES_RESUME)
        self.connection = port.engine.connection(
            port.next_id, port.is_hot, self.address[0], self.hops
        )
        if port.is_trusted_proxy is not None and not self.hops and isinstance(peer, tuple):
            if port.is_trusted_proxy(peer[0]):
                self.connection.trust_proxy(peer[0].partition("%")[0])
        port.next_id += 1
        port.connections.add(self)
        self.opened_ns = read_clock(CLOCK_MONOTONIC)
        if port.new_guard is not None:
            try:
                self.guard = port.new_guard(self, self.connection, transport)
            except Exception:
                # Never serve a connection whose guard is missing.
                self.is_open = False
                transport.abort()
                raise

    def connection_lost(self, error):
        cdef Port port = self.port
        self.is_open = False
        if not self.is_admitted:
            return
        self.is_admitted = False
        port.connections.discard(self)
        port.receiving.discard(self)
        port.closing.discard(self)
        self.set_unsent(0)
        if self.read is not None:
            self.read.stop()
        port.caps.release(self.address[0], self.hops > 0)
        if self.proxy is not None:
            self.proxy.close()
        if self.guard is not None:
            self.guard.close()
        if self.read is not None or self.proxy is not None:
            # One of their methods may be running, and Cython holds no reference to its object.
            port.loop.call_soon(self._break_cycles)
        self.connection.forget()
        self.wake_waiters()
        if self.handler is not None:
            handler, self.handler = self.handler, None
            handler.closed()
        elif self.split is not None:
            self.split.close()
            self.split = None
        elif self.in_slow_path:
            self.in_slow_path = False
            port.host.disconnected(self)

    def _break_cycles(self):
        self.read = self.proxy = None

    def eof_received(self):
        if self.linger_until_ns:
            return False
        self.flush()
        # After a half-close, keep the connection until the last response is written. Complete a
        # long poll now, because only a write reveals whether the client is still there.
        if not self.has_open_response():
            return False
        self.has_eof = True
        if self.proxy is not None:
            self.proxy.forward_eof()
        if self.in_slow_path:
            if self.split is None:
                self.port.host.ended(self)
        elif self.is_polling() and not self.read.is_fetching:
            self.read.complete()
        return True

    def data_received(self, bytes data not None):
        if len(data) >= BULK_READ_BYTES and not self.has_bulk_input:
            self.start_buffered_input()
        self.receive(data, len(data), False)

    cdef int receive(self, object data, Py_ssize_t size, bint is_shared) except -1:
        """Process ``size`` bytes of ``data``, which is ``bytes`` or the port's shared buffer."""
        cdef Port port = self.port
        cdef long long started
        # The first response of a tick may be the only one, so it does not wait for others.
        cdef bint may_defer = port.tick_scheduled and not self.hops
        if not self.is_open:
            if self.linger_until_ns:
                self.extend_linger()
            return 0
        if self.deferred is not None:
            self.flush()
        if self.handler is not None:
            self.handler.feed((<char*>data)[:size] if is_shared else data)
            if self.is_metered:
                self.guard.meter(size)
            if port.engine.is_dirty():
                port.schedule()
            return 0
        started = read_clock(CLOCK_MONOTONIC)
        self.input_ns = started
        if self.is_metered:
            self.connection.end_metered_read()
        if is_shared:
            step = self.connection.receive_from(data, size, port.time.value(started))
        else:
            step = self.connection.receive(data, port.time.value(started))
        port.receive_time.add(read_clock(CLOCK_MONOTONIC) - started)
        if not port.tick_scheduled and not is_lone_slow_request(step):
            port.schedule()
        if type(step) is bytes:
            if may_defer and len(<bytes>step) <= DEFERRED_BYTES_MAX:
                self.deferred = step
                port.deferring.append(self)
            else:
                self.transport.write(step)
            if self.is_metered:
                self.charge_output(len(<bytes>step))
            if self.due_ns:
                self.check_input()
            if self.is_draining:
                self.start_close()
        elif step is None:
            self.check_input()
        elif step is True:
            self.hold()
        else:
            self.handle_step(step)
        if self.is_metered:
            # The engine has already charged the input that it consumed.
            self.guard.meter(0)
        return 0

    cdef void start_buffered_input(self):
        """Switch to ``BufferedInput``, unless another layer passes the input to this protocol."""
        transport = self.transport
        self.has_bulk_input = True
        if not self.is_open or self.hops or transport.get_extra_info("ssl_object") is not None:
            return
        if transport.get_extra_info("socket") is not None and transport.get_protocol() is self:
            if self.port.shared_buffer is None:
                self.port.shared_buffer = bytearray(SOCKET_READ_BYTES)
            transport.set_protocol(_BufferedInputProtocol(self))

    def pause_writing(self):
        self.is_paused = True
        if self.handler is not None:
            self.handler.write_paused()
        elif self.connection.is_streaming and not self.connection.is_consuming:
            pass
        elif not self.is_streaming_log():
            self.set_unsent(self.transport.get_write_buffer_size())
        if self.proxy is not None:
            self.proxy.update_pause()
        # Accept no more requests from a client that is not reading its responses.
        self.set_reading(False)

    def resume_writing(self):
        self.is_paused = False
        self.set_unsent(0)
        if self.is_open:
            self.set_reading(True)
        self.resume_output()

    cdef void throttle_output(self):
        if self.proxy is not None:
            self.proxy.update_pause()
        if self.handler is not None:
            self.handler.write_paused()

    cdef void resume_output(self):
        self.wake_waiters()
        if not self.is_open:
            return
        if self.proxy is not None:
            self.proxy.update_pause()
        if self.handler is not None:
            if self.throttle is None:
                self.handler.write_resumed()
        elif self.is_full:
            self._serve_buffered()
        elif self.is_streaming_log():
            self.read.resume_stream()

    # The interface for slow-path handlers

    def finish(self, close):
        """End the current response. With ``close``, also close the connection."""
        self.in_slow_path = False
        if not self.is_open:
            return
        step = None
        if close or self.is_draining:
            self.close()
        else:
            step = self.connection.resume(self.port.now())
            self.continue_with(step)
        if step is not None or self.port.engine.is_dirty():
            self.port.schedule()

    def forward_request(self, bytes request, node_id):
        """Replace the current request, and forward it to a node or else its subscription's owner."""
        self.in_slow_path = False
        if self.is_open:
            self.continue_with(self.connection.forward_request(request, node_id, self.port.now()))
            self.port.schedule()

    async def drained(self):
        """Wait until the write buffer and the read quota allow output, or the connection is closed."""
        while (self.is_paused or self.throttle is not None) and self.is_open:
            waiter = self.port.loop.create_future()
            if self.waiters is None:
                self.waiters = []
            self.waiters.append(waiter)
            await waiter

    def take_over(self, handler):
        """Stop parsing HTTP and pass all further input to ``handler``."""
        self.in_slow_path = False
        self.handler = handler
        rest = self.connection.take_rest()
        if rest:
            self.port.loop.call_soon(self.data_received, rest)

    def close(self):
        """Close after flushing the write buffer, or abort after the close timeout."""
        if self.is_open:
            self.start_lingering_close()

    def terminate(self, bytes error):
        """End the current request and drop the connection. A long poll gets the response ``error``."""
        if self.read is not None and self.read.reader is not None:
            self.write(error if self.read.is_waiting else self.read.reader.ending or b"")
            self.read.stop()
        self.dismiss()

    # ``sprawl.security.connection_limits.Evictable``

    @property
    def client_address(self):
        """The address that the connection counts against."""
        return self.address[0]

    @property
    def idle_s(self):
        """Seconds since the last input, or -1 if the connection cannot be evicted."""
        if not self.is_admitted or self.is_aborted or self.hops or self.in_slow_path:
            return -1.0
        # Nothing on the health port is worth more than the next probe.
        if self.port.is_hot and not self.linger_until_ns and (
            self.handler is not None
            or self.has_open_response()
            or self.connection.inside
            or not self.connection.is_between_requests
            or self.transport.get_write_buffer_size()
        ):
            return -1.0
        return (read_clock(CLOCK_MONOTONIC) - (self.input_ns or self.opened_ns)) / <double>SECOND_NS

    # Steps

    cdef void handle_step(self, tuple step):
        cdef Port port = self.port
        out, kind, payload, until_ns = step
        if out is not None:
            self.send(out)
        if kind == BEGUN:
            self.due_ns = 0
            # The previous count belonged to another request's body.
            self.body_bytes = 0
            self.check_input()
            return
        if kind == HELD:
            self.hold()
            return
        if kind == FORWARD:
            if self.proxy is None:
                self.proxy = Proxy(self)
            node_id, data = <tuple>payload
            self.proxy.forward(node_id, data)
            self.check_input()
            return
        if kind == LEADERLESS:
            if not self.is_leaderless:
                self.is_leaderless = True
                port.leaderless.append(self)
                port.note_activity()
            # The end of the tick starts a key lookup.
            port.schedule()
            self.check_input()
            return
        port.receiving.discard(self)
        self.due_ns = 0
        if kind == COLD or kind == UPGRADE:
            self.in_slow_path = True
            try:
                if kind == UPGRADE:
                    port.host.upgrade(self, payload)
                else:
                    serve_slow_request(self, payload)
            except Exception as error:
                # This can run in a callback shared by all connections, so fail only this one.
                port.loop.call_exception_handler({"message": "request handler failed", "exception": error})
                self.abort()
        elif kind == SPLIT:
            self.in_slow_path = True
            self.start_split(payload)
        elif kind == WAIT or kind == STREAM:
            if self.read is None:
                self.read = LogRead(self)
            if kind == WAIT:
                self.read.start_poll(payload, until_ns)
            else:
                self.read.start_stream(payload)
        elif kind == FULL:
            self.is_full = True
            if not self.is_paused:
                port.loop.call_soon(self._serve_buffered)
        elif kind == CLOSE:
            self.start_lingering_close()
        elif kind == AUTHENTICATE or kind == DENY:
            self.call_guard(kind, payload)
        elif kind == NEW_CLIENT:
            self.switch_client(payload)

    cdef void switch_client(self, str address):
        """Count a trusted proxy's connection against the client of its next request."""
        cdef Port port = self.port
        # This keeps the connection from being evicted or closed before the request is served.
        self.in_slow_path = True
        self.body_bytes = 0
        if not port.caps.transfer(self.address[0], address):
            self.send(port.caps.refusal)
            self.finish(True)
            return
        self.address = (address, self.address[1])
        if self.proxy is not None:
            # These idle streams carry the previous client's address.
            self.proxy.close()
        # A direct call could recurse once for each pipelined request.
        port.loop.call_soon(self._serve_new_client)

    def _serve_new_client(self):
        self.in_slow_path = False
        if self.is_open:
            self.resume()

    cdef void call_guard(self, int kind, tuple arguments):
        self.in_slow_path = True
        self.body_bytes = 0
        try:
            if kind == DENY:
                self.guard.deny(*arguments)
                return
            if self.proxy is not None:
                # These idle streams carry the previous principal.
                self.proxy.close()
            self.guard.authenticate(*arguments)
        except Exception as error:
            self.port.loop.call_exception_handler({"message": "access check failed", "exception": error})
            self.abort()

    cdef void start_split(self, object split):
        cdef SplitPublish publish = SplitPublish.__new__(SplitPublish)
        self.split = publish
        publish.start(split, self)

    cdef void split_done(self, bytes response, bint closes):
        self.split = None
        self.write(response)
        self.finish(closes)

    # Held responses and flow control

    cdef void hold(self):
        """Wait for the commit that releases the held responses."""
        if not self.is_held:
            self.is_held = True
            self.held_since_ns = read_clock(CLOCK_MONOTONIC)
            self.port.held.append(self)
        self.check_input()

    cdef void fail_held(self):
        self.port.held.remove(self)
        self.is_held = False
        if self.is_open:
            self.send(self.connection.give_up(self.port.now()))
            self.start_close()

    cdef void commit_advanced(self):
        self.is_held = False
        self.release()

    cdef void retry_leaderless(self):
        self.is_leaderless = False
        self.release()

    cdef void release(self):
        if self.is_open:
            self.continue_with(self.connection.release(self.port.now()))

    def _serve_buffered(self):
        if self.is_full and self.is_open and not self.is_paused:
            self.is_full = False
            self.resume()

    cdef void continue_with(self, object step):
        """Handle the step that follows a completed response."""
        if not self.is_reading and not self.is_paused:
            # Resuming a forwarded stream, even briefly, lets another window of input arrive.
            if self.connection.held <= PENDING_INPUT_BYTES_MAX or not self.connection.awaits_retry:
                self.set_reading(True)
        if step is True:
            self.hold()
        elif step is None or type(step) is bytes:
            if step is not None:
                self.send(step)
            self.check_input()
            if (self.has_eof or (self.is_draining and not self.connection.inside)) and not self.is_forwarding():
                self.start_close()
        else:
            self.handle_step(step)
            if self.has_eof and step[1] == BEGUN:
                self.start_close()

    cdef void start_lingering_close(self):
        """End the output, and discard input until the client closes (RFC 9112, section 9.6).

        Closing a socket with unread input resets it, and a client that is still sending would never
        read its response.
        """
        cdef Port port = self.port
        self.flush()
        if self.hops or self.has_eof or self.is_draining or self.is_paused or self.in_slow_path or self.is_closing:
            self.start_close()
            return
        if self.proxy is not None:
            self.proxy.close()
        self.is_backpressured = self.is_throttled = False
        self.set_reading(True)
        self.is_open = False
        self.linger_until_ns = read_clock(CLOCK_MONOTONIC) + <long long>LINGER_S_MAX * SECOND_NS
        self.extend_linger()
        port.receiving.discard(self)
        port.closing.add(self)
        if self.guard is not None:
            # The client may reconnect at once, and must not exceed its connection quota.
            self.guard.close()
        self.transport.write_eof()

    cdef void extend_linger(self):
        cdef long long timeout_ns = <long long>CLOSE_TIMEOUT_S * SECOND_NS
        self.due_ns = min(read_clock(CLOCK_MONOTONIC) + timeout_ns, self.linger_until_ns)

    cdef void check_input(self):
        """Update the read timeout, and limit the input buffered behind a pending response."""
        cdef Port port = self.port
        cdef int receiving = self.connection.inside
        if receiving == INSIDE_BODY:
            # Extend the deadline only for substantial progress, so a trickle still times out.
            held = self.connection.held
            if not self.body_bytes or held >= self.body_bytes + <Py_ssize_t>BODY_PROGRESS_BYTES_MIN:
                self.body_bytes = max(held, 1)
                self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>BODY_IDLE_TIMEOUT_S * SECOND_NS
                port.receiving.add(self)
            return
        self.body_bytes = 0
        if receiving == INSIDE_HEAD:
            if not self.due_ns:
                self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>HEAD_TIMEOUT_S * SECOND_NS
                port.receiving.add(self)
        else:
            if self.due_ns:
                self.due_ns = 0
                port.receiving.discard(self)
            # A long NDJSON line is buffered too, but must not pause reading.
            if self.has_open_response() and self.connection.held > PENDING_INPUT_BYTES_MAX:
                self.set_reading(False)

    cdef bint has_stalled_line(self, long long now):
        """Return whether a streaming publish has stopped inside a long line."""
        if self.input_ns == self.checked_input_ns or self.due_ns or not self.is_reading:
            return False
        if now - self.input_ns < <long long>BODY_IDLE_TIMEOUT_S * SECOND_NS:
            return False
        if self.connection.held <= BODY_PROGRESS_BYTES_MIN:
            self.checked_input_ns = self.input_ns
            return False
        return self.handler is None and not self.has_open_response()

    cdef bint has_open_response(self):
        """Return whether a request waits for its response, or for the rest of it."""
        return (
            self.in_slow_path
            or self.is_full
            or self.is_held
            or self.is_leaderless
            or (self.read is not None and self.read.reader is not None)
            or self.is_forwarding()
        )

    cdef bint is_forwarding(self):
        return self.proxy is not None and self.proxy.is_forwarding()

    cdef bint is_polling(self) noexcept:
        return self.read is not None and self.read.is_waiting

    cdef bint is_streaming_log(self) noexcept:
        return self.read is not None and self.read.reader is not None and not self.read.is_waiting

    cdef void time_out(self):
        out = self.connection.time_out(self.port.now())
        self.port.receiving.discard(self)
        if out is not None:
            self.send(out)
        self.start_close()

    cdef void wake_waiters(self):
        waiters, self.waiters = self.waiters, None
        if waiters is not None:
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    cdef void drain(self):
        self.is_draining = True
        if self.linger_until_ns:
            self.transport.close()
        if self.handler is not None or self.in_slow_path or not self.is_open:
            return
        if self.connection.is_streaming or (self.hops and self.is_forwarding() and not self.connection.awaits_receipt):
            # A proxy retries the read on another node.
            self.start_close()
        elif self.is_forwarding():
            pass
        elif self.is_polling():
            self.read.complete()
        elif self.is_streaming_log():
            # Omit the terminator for a proxy, so that it resumes the stream on another node.
            self.read.end_stream(not self.hops)
        elif not self.connection.inside and not self.is_full and not self.is_held and not self.is_leaderless:
            self.start_close()


cdef class BufferedInput:
    """The ``asyncio.BufferedProtocol`` of a connection that receives large requests.

    It saves a copy of every byte but costs a second call per read, so a connection gets it only
    after a large read.
    """

    cdef Protocol protocol
    # The current read goes to the buffer of an incomplete request, not to the shared one.
    cdef bint is_in_place

    def __cinit__(self, Protocol protocol not None):
        self.protocol = protocol

    def get_buffer(self, size_hint):
        cdef Protocol protocol = self.protocol
        view = protocol.connection.request_buffer() if protocol.is_open else None
        self.is_in_place = view is not None
        return protocol.port.shared_buffer if view is None else view

    def buffer_updated(self, Py_ssize_t size):
        cdef Protocol protocol = self.protocol
        if self.is_in_place:
            protocol.connection.request_buffer_updated(size)
            protocol.receive(b"", 0, False)
        else:
            protocol.receive(protocol.port.shared_buffer, size, True)

    def eof_received(self):
        return self.protocol.eof_received()

    def connection_lost(self, error):
        self.protocol.connection_lost(error)

    def pause_writing(self):
        self.protocol.pause_writing()

    def resume_writing(self):
        self.protocol.resume_writing()


class _BufferedInputProtocol(BufferedInput, BufferedProtocol):
    """Adds the base class that asyncio's own event loop requires before it calls ``get_buffer``."""

    __slots__ = ()
