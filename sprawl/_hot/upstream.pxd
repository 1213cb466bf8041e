from sprawl._hot.callbacks cimport ConnectionCallbacks


cdef class Upstream:
    cdef ConnectionCallbacks client
    cdef Upstreams pool
    cdef object node_id
    cdef object stream
    cdef bint is_relayed
    # The client's half-close has been forwarded.
    cdef bint has_ended

    cdef void lost(self, object unseen, bint is_clean)


cdef class Upstreams:
    cdef dict by_node
    # The stream that carries the outstanding requests, if any.
    cdef Upstream active

    cdef object select(self, object node_id, ConnectionCallbacks client, bint is_paused)
    cdef void deactivate(self)
    cdef void remove(self, Upstream upstream)
    cdef void end_input(self)
    cdef void pause(self)
    cdef void resume(self)
    cdef void close(self)


cdef class SubRequest:
    cdef SplitPublish publish
    cdef object split
    cdef object number
    cdef object stream


cdef class SplitPublish:
    cdef ConnectionCallbacks client
    cdef object split
    # None once the publish is complete or cancelled.
    cdef list requests
    cdef object timer

    cdef void start(self, object split, ConnectionCallbacks client, object loop)
    cdef void finish_if_done(self)
    cdef void close(self)
