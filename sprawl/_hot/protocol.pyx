# cython: language_level=3, freethreading_compatible=True
"""The asyncio protocol of one HTTP connection.

Each socket read is one call into the native engine, which returns response bytes and the next step.
Responses are written in request order: nothing is parsed while a slow-path response, long poll or
stream is open. Reading pauses while the write buffer is over its limit. See docs/design/http.md.
"""

from sprawl._hot.callbacks cimport ConnectionCallbacks
from sprawl._hot.port cimport Port
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, read_clock
from sprawl._hot.upstream cimport SplitPublish, Upstreams

from asyncio import BufferedProtocol
from functools import partial

from sprawl.limits import (
    BODY_IDLE_TIMEOUT_S,
    BODY_PROGRESS_BYTES_MIN,
    CLOSE_TIMEOUT_S,
    DEFERRED_RESPONSE_BYTES_MAX,
    FORWARD_SLACK_S,
    HEAD_TIMEOUT_S,
    LINGER_S_MAX,
    PENDING_INPUT_BYTES_MAX,
    PUBLISH_TIMEOUT_S,
    SOCKET_READ_BYTES,
    STREAM_PULL_BYTES,
    WRITE_BUFFER_BYTES_MAX,
    WRITE_BUFFER_BYTES_RESUME,
    WRITE_PROGRESS_BYTES_MIN,
    WRITE_STALL_TIMEOUT_S,
)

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

# The part of a request being received. The values must match the native bindings.
cdef enum:
    INSIDE_HEAD = 1
    INSIDE_BODY = 2

# The timeout of a forwarded write. It is longer than the leader's own publish timeout.
cdef long long UPSTREAM_TIMEOUT_NS = <long long>(PUBLISH_TIMEOUT_S + FORWARD_SLACK_S) * SECOND_NS
cdef int PULLS_PER_TURN = 4
# A read of this size switches the connection to ``BufferedInput``.
cdef Py_ssize_t BULK_READ_BYTES = 32 * 1024
cdef Py_ssize_t DEFERRED_BYTES_MAX = DEFERRED_RESPONSE_BYTES_MAX


cdef class Protocol(ConnectionCallbacks):
    """One client connection. Implements ``sprawl.edge.transport.interfaces.Connection``."""

    def __cinit__(self, Port port):
        self.port = port
        self.is_reading = True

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
        self.stop_reading_log()
        port.caps.release(self.address[0], self.hops > 0)
        if self.upstreams is not None:
            self.upstreams.close()
        if self.guard is not None:
            self.guard.close()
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

    def eof_received(self):
        if self.linger_until_ns:
            return False
        self.flush()
        # After a half-close, keep the connection until the last response is written. Complete a
        # long poll now, because only a write reveals whether the client is still there.
        if not (self.in_slow_path or self.is_full or self.is_held or self.is_leaderless or self.reader is not None or self.is_forwarding()):
            return False
        self.has_eof = True
        self.forward_eof()
        if self.in_slow_path:
            if self.split is None:
                self.port.host.ended(self)
        elif self.is_waiting and not self.is_fetching:
            self.complete_read()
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
        if not port.tick_scheduled:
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
        elif self.reader is None or self.is_waiting:
            self.set_unsent(self.transport.get_write_buffer_size())
        if self.upstreams is not None:
            self.upstreams.pause()
        # Accept no more requests from a client that is not reading its responses.
        self.set_reading(False)

    def resume_writing(self):
        self.is_paused = False
        self.set_unsent(0)
        if self.is_open:
            self.set_reading(True)
        self.resume_output()

    cdef void resume_output(self):
        self.wake_waiters()
        if not self.is_open:
            return
        self.update_upstream_pause()
        if self.handler is not None:
            if not self.is_output_throttled:
                self.handler.write_resumed()
        elif self.is_full:
            self._serve_buffered()
        elif self.reader is not None and not self.is_waiting:
            if self.is_parked:
                self.is_parked = False
                self.port.watches.resume(self.reader)
            self.pump()

    # The interface for slow-path handlers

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

    def write(self, data):
        """Queue response bytes, or drop them if the connection is closed."""
        if self.is_open:
            self.send(data)

    def finish(self, close):
        """End the current response. With ``close``, also close the connection."""
        self.in_slow_path = False
        if not self.is_open:
            return
        if close or self.is_draining:
            self.close()
        else:
            self.resume()
        if self.port.engine.is_dirty():
            self.port.schedule()

    def forward_request(self, bytes request, node_id):
        """Replace the current request, and forward it to a node or else its subscription's owner."""
        self.in_slow_path = False
        if self.is_open:
            self.continue_with(self.connection.forward_request(request, node_id, self.port.now()))
            self.port.schedule()

    async def drained(self):
        """Wait until the write buffer and the read quota allow output, or the connection is closed."""
        while (self.is_paused or self.is_output_throttled) and self.is_open:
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

    # ``sprawl.edge.transport.connection_limits.Evictable``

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
            self.is_responding()
            or self.connection.inside
            or not self.connection.is_between_requests
            or self.transport.get_write_buffer_size()
        ):
            return -1.0
        return (read_clock(CLOCK_MONOTONIC) - (self.input_ns or self.opened_ns)) / <double>SECOND_NS

    # The interface for the guard

    def set_throttled(self, bint is_throttled):
        """Pause or resume reading because of the client's publish quota."""
        self.is_throttled = is_throttled
        self.set_reading(not self.is_paused)

    def terminate(self, bytes error):
        """End the current request and drop the connection. A long poll gets the response ``error``."""
        if self.reader is not None:
            self.write(error if self.is_waiting else self.reader.ending or b"")
            self.stop_reading_log()
        self.dismiss()

    # Output

    cdef void send(self, object data):
        self.flush()
        self.transport.write(data)
        if self.is_metered:
            self.charge_output(len(data))

    cdef void charge_output(self, Py_ssize_t size):
        """Charge output to the read quota, and pause a stream that exceeds it."""
        now_ns = self.port.now()
        if self.is_output_throttled:
            # The rest of a forwarded batch arrives after the pause, and extends it by its own cost.
            before_ns = self.connection.charge_read(0, now_ns)
            self.output_wait_ns += self.connection.charge_read(size, now_ns) - before_ns
        elif wait_ns := self.connection.charge_read(size, now_ns):
            self.is_output_throttled = True
            self._wait_for_read_quota(wait_ns)
        if self.is_output_throttled:
            self.update_upstream_pause()
            if self.handler is not None:
                self.handler.write_paused()

    def _wait_for_read_quota(self, long long wait_ns):
        # A long wait is split, because the quota may be raised or the connection closed.
        cdef long long step_ns = min(wait_ns, <long long>SECOND_NS)
        self.output_wait_ns = wait_ns - step_ns
        self.port.loop.call_later(step_ns / <double>SECOND_NS, self._recheck_read_quota)

    def _recheck_read_quota(self):
        # The user's other streams never extend the wait, or they could starve this one.
        left_ns = min(self.output_wait_ns, self.connection.charge_read(0, self.port.now())) if self.is_open else 0
        if left_ns:
            self._wait_for_read_quota(left_ns)
            return
        self.is_output_throttled = False
        if not self.is_paused:
            self.resume_output()

    cdef void update_upstream_pause(self):
        if self.upstreams is None:
            return
        # A throttled page is not delayed, because it would stay in the leader's memory.
        if self.is_paused or (self.is_output_throttled and self.connection.is_streaming):
            self.upstreams.pause()
        else:
            self.upstreams.resume()

    cdef void flush(self):
        """Write the response that waits for the end of the tick. Call before any write or close."""
        if self.deferred is not None:
            data, self.deferred = self.deferred, None
            if not self.is_closing:
                self.transport.write(data)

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
            self.forward(payload)
            return
        if kind == LEADERLESS:
            if not self.is_leaderless:
                self.is_leaderless = True
                port.leaderless.append(self)
            # The end of the tick starts a key lookup.
            port.schedule()
            self.check_input()
            return
        port.receiving.discard(self)
        self.due_ns = 0
        if kind == COLD or kind == UPGRADE:
            self.in_slow_path = True
            try:
                if kind == COLD:
                    port.host.request(self, payload)
                else:
                    port.host.upgrade(self, payload)
            except Exception as error:
                # This can run in a callback shared by all connections, so fail only this one.
                port.loop.call_exception_handler({"message": "request handler failed", "exception": error})
                self.abort()
        elif kind == SPLIT:
            self.in_slow_path = True
            self.start_split(payload)
        elif kind == WAIT:
            self.reader = payload
            self.is_waiting = True
            self.due_ns = read_clock(CLOCK_MONOTONIC) + until_ns - port.now()
            port.waiting.add(self)
            port.watches.add(payload, None, self)
            if self.fetch():
                return
            if port.is_draining:
                self.complete_read()
            else:
                self.scan_soon()
        elif kind == STREAM:
            self.reader = payload
            if not self.has_heartbeat:
                self.has_heartbeat = True
                port.streams.append(self)
            port.watches.add(payload, None, self)
            self.pump()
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
        if self.upstreams is not None:
            # These idle streams carry the previous client's address.
            self.upstreams.close()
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
            if self.upstreams is not None:
                # These idle streams carry the previous principal.
                self.upstreams.close()
            self.guard.authenticate(*arguments)
        except Exception as error:
            self.port.loop.call_exception_handler({"message": "access check failed", "exception": error})
            self.abort()

    # Forwarding

    cdef bint is_forwarding(self):
        return self.upstreams is not None and self.upstreams.active is not None and self.connection.is_proxied

    cdef void forward(self, tuple requests):
        node_id, data = requests
        if self.upstreams is None:
            self.upstreams = Upstreams.__new__(Upstreams)
        stream = self.upstreams.select(node_id, self, self.is_paused)
        self.upstream_activity_ns = read_clock(CLOCK_MONOTONIC)
        if not self.has_upstream_timer:
            self.start_upstream_timer(self.upstream_activity_ns)
        stream.write(data)
        self.forward_eof()
        self.check_input()

    cdef void forward_eof(self):
        """Propagate the client's half-close once its last request has been forwarded."""
        if self.has_eof and self.is_forwarding() and not self.connection.held:
            self.upstreams.end_input()

    cdef void upstream_data(self, bytes data):
        if not self.is_open:
            return
        self.upstream_activity_ns = read_clock(CLOCK_MONOTONIC)
        self.continue_with(self.connection.answered(data, self.port.time.value(self.upstream_activity_ns)))
        if self.unsent and self.is_open:
            # Data that was in flight at the pause (one window at most) does not count as a stall.
            self.set_unsent(self.transport.get_write_buffer_size())
        if self.is_draining and self.is_open and self.connection.is_streaming:
            # The stream began after this node started draining.
            self.start_close()

    cdef object open_upstream(self, object node_id, object sink):
        assert self.port.open_stream is not None, "use_forwarder() must be called before forwarding"
        identity = "" if self.guard is None else self.guard.identity
        return self.port.open_stream(node_id, self.address[0], self.address[1], self.hops + 1, sink, identity)

    cdef void upstream_released(self):
        if self.is_backpressured:
            self.set_backpressure(False)

    cdef void upstream_lost(self, object unseen, bint is_clean, bint has_ended):
        step = self.connection.lost(unseen, self.port.now())
        self.is_backpressured = False
        if type(step) is tuple and step[0] is None and step[1] == CLOSE and not is_clean:
            # The response is truncated and must not appear complete.
            self.abort()
        elif has_ended and type(step) is tuple and step[1] in (FORWARD, LEADERLESS):
            # The client may be gone, so a retried pull could lease messages that are never read.
            if step[0] is not None:
                self.send(step[0])
            self.abort()
        else:
            self.continue_with(step)

    cpdef void set_backpressure(self, bint is_backpressured):
        """Pause or resume reading because the consumer of the input is backed up."""
        self.is_backpressured = is_backpressured
        self.set_reading(not is_backpressured and not self.is_paused)

    cdef void start_split(self, object split):
        cdef SplitPublish publish = SplitPublish.__new__(SplitPublish)
        self.split = publish
        publish.start(split, self, self.port.loop)

    cdef void split_done(self, bytes response, bint closes):
        self.split = None
        self.write(response)
        self.finish(closes)

    cdef void start_upstream_timer(self, long long since_ns):
        self.has_upstream_timer = True
        self.upstream_timer_ns = since_ns
        self.port.forwarding.append(self)

    cdef bint is_upstream_timer_due(self, long long now) noexcept:
        return self.upstream_timer_ns + UPSTREAM_TIMEOUT_NS <= now

    cdef void check_upstream_timeout(self, long long now):
        """Time out a forwarded write if the leader has been silent for too long."""
        self.has_upstream_timer = False
        if not self.is_open or not self.is_forwarding():
            return
        if not self.connection.awaits_receipt:
            # Reads have their own deadlines.
            self.start_upstream_timer(now)
        elif self.upstream_activity_ns + UPSTREAM_TIMEOUT_NS > now:
            self.start_upstream_timer(self.upstream_activity_ns)
        else:
            out = self.connection.give_up(self.port.now())
            if out is not None:
                self.send(out)
            self.start_close()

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

    cdef void resume(self):
        self.continue_with(self.connection.resume(self.port.now()))
        self.port.schedule()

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
        if self.upstreams is not None:
            self.upstreams.close()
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
            if self.due_ns and not self.is_waiting:
                self.due_ns = 0
                port.receiving.discard(self)
            # A long NDJSON line is buffered too, but must not pause reading.
            if (
                self.in_slow_path
                or self.is_full
                or self.is_held
                or self.is_leaderless
                or self.reader is not None
                or self.is_forwarding()
            ):
                if self.connection.held > PENDING_INPUT_BYTES_MAX:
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
        return not self.is_responding()

    cdef bint is_responding(self):
        """Return whether a request waits for its response, or the connection was upgraded."""
        return (
            self.in_slow_path
            or self.handler is not None
            or self.reader is not None
            or self.is_held
            or self.is_leaderless
            or self.is_full
            or self.is_forwarding()
        )

    cdef void time_out(self):
        out = self.connection.time_out(self.port.now())
        self.port.receiving.discard(self)
        if out is not None:
            self.send(out)
        self.start_close()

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

    cdef void wake_waiters(self):
        waiters, self.waiters = self.waiters, None
        if waiters is not None:
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    # Reading from the log

    cdef void wake(self):
        if self.is_fetching:
            return
        if self.is_waiting:
            if not self.is_scan_queued:
                self.scan()
        elif self.is_paused or self.is_output_throttled:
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
                self.abort()
        elif self.is_waiting:
            self.scan()
        else:
            self.pump()

    cdef void stop_reading_log(self):
        cdef Port port = self.port
        if self.reader is None:
            return
        port.watches.remove(self.reader)
        port.waiting.discard(self)
        self.reader = None
        self.is_parked = False
        self.is_fetching = False
        self.is_waiting = False
        self.due_ns = 0

    cdef void complete_read(self):
        self.send_page(self.reader.answer(self.port.now(), True))

    cdef void send_page(self, bytes out):
        self.stop_reading_log()
        self.send(out)
        if self.is_draining:
            self.start_close()
        else:
            self.resume()

    cdef void pump(self):
        """Stream the reader's output while the write buffer is within its limit."""
        cdef int turn
        cdef long long started
        cdef object reader = self.reader
        cdef long long now
        if reader is None or self.is_paused or self.is_output_throttled or not self.is_open or self.is_fetching:
            return
        started = read_clock(CLOCK_MONOTONIC)
        now = self.port.time.value(started)
        for turn in range(PULLS_PER_TURN):
            data = reader.stream(STREAM_PULL_BYTES, now)
            if type(data) is tuple:
                # A zero-copy view of a large batch, with its chunk framing.
                self.flush()
                self.transport.writelines(data)
                if self.is_metered:
                    self.charge_output(sum(map(len, data)))
            elif data is not None:
                self.send(data)
            if reader.ended and not reader.more:
                self.end_stream(False)
                break
            if self.is_paused or self.is_output_throttled or not reader.more:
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
        if not self.is_paused and self.is_open and self.reader is not None:
            data = self.reader.heartbeat
            if data is not None:
                self.send(data)

    cdef void end_stream(self, bint write_ending):
        reader = self.reader
        self.stop_reading_log()
        if write_ending:
            ending = reader.ending
            if ending is not None:
                self.send(ending)
        if reader.keep_alive and not self.is_draining:
            self.resume()
        else:
            self.start_close()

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
        elif self.is_waiting:
            self.complete_read()
        elif self.reader is not None:
            # Omit the terminator for a proxy, so that it resumes the stream on another node.
            self.end_stream(not self.hops)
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
