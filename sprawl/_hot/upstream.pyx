# cython: language_level=3, freethreading_compatible=True
"""The streams that carry a connection's forwarded requests to other nodes."""

from sprawl._hot.client_socket cimport CLOSE, FORWARD, LEADERLESS, ClientSocket
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, read_clock

from sprawl.limits import FORWARD_SLACK_S, PUBLISH_TIMEOUT_S

# The timeout of a forwarded write. It is longer than the leader's own publish timeout.
cdef long long TIMEOUT_NS = <long long>(PUBLISH_TIMEOUT_S + FORWARD_SLACK_S) * SECOND_NS


cdef object open_stream(ClientSocket client, object node_id, object sink):
    """Open a stream to another node on behalf of the client."""
    assert client.port.open_stream is not None, "use_forwarder() must be called before forwarding"
    identity = "" if client.guard is None else client.guard.identity
    return client.port.open_stream(node_id, client.address[0], client.address[1], client.hops + 1, sink, identity)


cdef class Upstream:
    """The sink of one connection's stream to one other node."""

    def fed(self, data):
        cdef Proxy proxy = self.proxy
        proxy.receive(data)
        # Do not reuse a relay: the direct link may be back, and relays must not form a loop.
        if self.is_relayed and self is proxy.active and not proxy.is_forwarding():
            proxy.by_node.pop(self.node_id, None)
            proxy.active = None
            if proxy.client.is_backpressured:
                proxy.client.set_backpressure(False)
            self.stream.reset()

    def ended(self, unseen):
        self.proxy.handle_loss(self, unseen, True)

    def cut(self, unseen):
        self.proxy.handle_loss(self, unseen, False)

    def write_paused(self):
        self.proxy.client.set_backpressure(True)

    def write_resumed(self):
        self.proxy.client.set_backpressure(False)


cdef class Proxy:
    """Forwards one connection's requests to other nodes, and keeps the streams open for reuse."""

    def __cinit__(self, ClientSocket client):
        self.client = client
        self.by_node = {}

    cdef bint is_forwarding(self):
        """Return whether forwarded requests are outstanding."""
        return self.active is not None and self.client.connection.is_proxied

    cdef void forward(self, object node_id, object data):
        cdef Upstream upstream = self.by_node.get(node_id)
        if upstream is None:
            upstream = Upstream.__new__(Upstream)
            upstream.proxy = self
            upstream.node_id = node_id
            upstream.stream = open_stream(self.client, node_id, upstream)
            upstream.is_relayed = upstream.stream.is_relayed
            if self.client.is_paused:
                upstream.stream.pause()
            self.by_node[node_id] = upstream
        self.active = upstream
        self.activity_ns = read_clock(CLOCK_MONOTONIC)
        if not self.has_timer:
            self.start_timer(self.activity_ns)
        upstream.stream.write(data)
        self.forward_eof()

    cdef void forward_eof(self):
        """Propagate the client's half-close once its last request has been forwarded."""
        if self.client.has_eof and self.is_forwarding() and not self.client.connection.held:
            self.active.has_ended = True
            self.active.stream.end()

    cdef void receive(self, bytes data):
        cdef ClientSocket client = self.client
        if not client.is_open:
            return
        self.activity_ns = read_clock(CLOCK_MONOTONIC)
        client.continue_with(client.connection.answered(data, client.port.time.value(self.activity_ns)))
        if client.unsent and client.is_open:
            # Data that was in flight at the pause (one window at most) does not count as a stall.
            client.set_unsent(client.transport.get_write_buffer_size())
        if client.is_draining and client.is_open and client.connection.is_streaming:
            # The stream began after this node started draining.
            client.start_close()

    cdef void handle_loss(self, Upstream upstream, object unseen, bint is_clean):
        """Handle the end of a stream, whose last ``unseen`` bytes were not delivered."""
        cdef ClientSocket client = self.client
        self.by_node.pop(upstream.node_id, None)
        if upstream is not self.active:
            return
        if upstream.stream.is_dismissed:
            client.dismiss()
            return
        self.active = None
        step = client.connection.lost(unseen, client.port.now())
        client.is_backpressured = False
        if type(step) is tuple and step[0] is None and step[1] == CLOSE and not is_clean:
            # The response is truncated and must not appear complete.
            client.abort()
        elif upstream.has_ended and type(step) is tuple and step[1] in (FORWARD, LEADERLESS):
            # The client may be gone, so a retried pull could lease messages that are never read.
            if step[0] is not None:
                client.send(step[0])
            client.abort()
        else:
            client.continue_with(step)

    cdef void start_timer(self, long long since_ns):
        self.has_timer = True
        self.due_ns = since_ns + TIMEOUT_NS
        self.client.port.forwarding.append(self)

    cdef void check_timeout(self, long long now):
        """Time out a forwarded write if the leader has been silent for too long."""
        cdef ClientSocket client = self.client
        self.has_timer = False
        if not client.is_open or not self.is_forwarding():
            return
        if not client.connection.awaits_receipt:
            # Reads have their own deadlines.
            self.start_timer(now)
        elif self.activity_ns + TIMEOUT_NS > now:
            self.start_timer(self.activity_ns)
        else:
            out = client.connection.give_up(client.port.now())
            if out is not None:
                client.send(out)
            client.start_close()

    cdef void update_pause(self):
        """Pause or resume every stream, including idle ones that later requests may reuse."""
        cdef ClientSocket client = self.client
        cdef Upstream upstream
        # A throttled page is not delayed, because it would stay in the leader's memory.
        cdef bint pauses = client.is_paused or (client.throttle is not None and client.connection.is_streaming)
        for upstream in self.by_node.values():
            if pauses:
                upstream.stream.pause()
            else:
                upstream.stream.resume()

    cdef void close(self):
        cdef Upstream upstream
        for upstream in self.by_node.values():
            upstream.stream.reset()
        self.by_node = {}
        self.active = None


cdef class SubRequest:
    """The sink of the stream that carries one leader's part of a split publish."""

    def fed(self, data):
        if self.split.answered(self.number, data):
            self.stream.reset()
            self.publish.finish_if_done()

    def ended(self, unseen):
        self.cut(unseen)

    def cut(self, unseen):
        self.split.lost(self.number, unseen)
        self.publish.finish_if_done()

    def write_paused(self):
        pass

    def write_resumed(self):
        pass


cdef class SplitPublish:
    """Sends the parts of a publish to their leaders and waits for all responses."""

    cdef void start(self, object split, ClientSocket client):
        cdef SubRequest request
        self.client = client
        self.split = split
        self.requests = []
        for number, (node_id, data) in enumerate(split.take_requests()):
            request = SubRequest.__new__(SubRequest)
            request.publish = self
            request.split = split
            request.number = number
            request.stream = open_stream(client, node_id, request)
            request.stream.write(data)
            self.requests.append(request)
        self.timer = client.port.loop.call_later(PUBLISH_TIMEOUT_S + FORWARD_SLACK_S, self._time_out)
        self.finish_if_done()

    def _time_out(self):
        """Report an unknown outcome for each leader that has not responded."""
        for number in range(len(self.requests)):
            self.split.lost(number, 0)
        self.finish_if_done()

    cdef void finish_if_done(self):
        if self.requests is None or not self.split.is_done:
            return
        self.close()
        # Building the response can set ``closes``.
        response = self.split.answer()
        self.client.split_done(response, self.split.closes)

    cdef void close(self):
        cdef SubRequest request
        self.timer.cancel()
        requests, self.requests = self.requests, None
        for request in requests:
            request.stream.reset()
