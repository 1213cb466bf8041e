# cython: language_level=3, freethreading_compatible=True
"""The streams that carry a connection's forwarded requests to other nodes."""

from sprawl._hot.callbacks cimport ConnectionCallbacks

from sprawl.limits import FORWARD_SLACK_S, PUBLISH_TIMEOUT_S


cdef class Upstream:
    """The sink of one connection's stream to one other node."""

    def fed(self, data):
        self.client.upstream_data(data)
        # Do not reuse a relay: the direct link may be back, and relays must not form a loop.
        if self.is_relayed and self is self.pool.active and not self.client.is_forwarding():
            self.pool.remove(self)
            self.pool.deactivate()
            self.client.upstream_released()
            self.stream.reset()

    def ended(self, unseen):
        self.lost(unseen, True)

    def cut(self, unseen):
        self.lost(unseen, False)

    def write_paused(self):
        self.client.set_backpressure(True)

    def write_resumed(self):
        self.client.set_backpressure(False)

    cdef void lost(self, object unseen, bint is_clean):
        self.pool.remove(self)
        if self is not self.pool.active:
            return
        if self.stream.is_dismissed:
            self.client.dismiss()
            return
        self.pool.deactivate()
        self.client.upstream_lost(unseen, is_clean, self.has_ended)


cdef class Upstreams:
    """One connection's streams to other nodes, kept open for reuse."""

    def __cinit__(self):
        self.by_node = {}

    cdef object select(self, object node_id, ConnectionCallbacks client, bint is_paused):
        """Activate and return the stream to ``node_id``, opening it if necessary."""
        cdef Upstream upstream = self.by_node.get(node_id)
        if upstream is None:
            upstream = Upstream.__new__(Upstream)
            upstream.client = client
            upstream.pool = self
            upstream.node_id = node_id
            upstream.stream = client.open_upstream(node_id, upstream)
            upstream.is_relayed = upstream.stream.is_relayed
            if is_paused:
                upstream.stream.pause()
            self.by_node[node_id] = upstream
        self.active = upstream
        return upstream.stream

    cdef void deactivate(self):
        self.active = None

    cdef void remove(self, Upstream upstream):
        self.by_node.pop(upstream.node_id, None)

    cdef void end_input(self):
        """Forward the client's half-close on the active stream."""
        self.active.has_ended = True
        self.active.stream.end()

    cdef void pause(self):
        cdef Upstream upstream
        for upstream in self.by_node.values():
            upstream.stream.pause()

    cdef void resume(self):
        """Resume every stream, including idle ones that later requests may reuse."""
        cdef Upstream upstream
        for upstream in self.by_node.values():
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

    cdef void start(self, object split, ConnectionCallbacks client, object loop):
        cdef SubRequest request
        self.client = client
        self.split = split
        self.requests = []
        for number, (node_id, data) in enumerate(split.take_requests()):
            request = SubRequest.__new__(SubRequest)
            request.publish = self
            request.split = split
            request.number = number
            request.stream = client.open_upstream(node_id, request)
            request.stream.write(data)
            self.requests.append(request)
        self.timer = loop.call_later(PUBLISH_TIMEOUT_S + FORWARD_SLACK_S, self._time_out)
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
