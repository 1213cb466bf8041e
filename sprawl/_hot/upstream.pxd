from sprawl._hot.client_socket cimport ClientSocket


cdef class Upstream:
    cdef Proxy proxy
    cdef object node_id
    cdef object stream
    cdef bint is_relayed
    # The client's half-close has been forwarded.
    cdef bint has_ended


cdef class Proxy:
    cdef ClientSocket client
    cdef dict by_node
    # The stream that carries the outstanding requests, if any.
    cdef Upstream active
    cdef long long activity_ns
    # The proxy is queued in ``Port.forwarding`` until ``due_ns``.
    cdef bint has_timer
    cdef long long due_ns

    cdef bint is_forwarding(self)
    cdef void forward(self, object node_id, object data)
    cdef void forward_eof(self)
    cdef void receive(self, bytes data)
    cdef void handle_loss(self, Upstream upstream, object unseen, bint is_clean)
    cdef void start_timer(self, long long since_ns)
    cdef void check_timeout(self, long long now)
    cdef void update_pause(self)
    cdef void close(self)


cdef class SubRequest:
    cdef SplitPublish publish
    cdef object split
    cdef object number
    cdef object stream


cdef class SplitPublish:
    cdef ClientSocket client
    cdef object split
    # None once the publish is complete or cancelled.
    cdef list requests
    cdef object timer

    cdef void start(self, object split, ClientSocket client)
    cdef void finish_if_done(self)
    cdef void close(self)
