# cython: language_level=3, freethreading_compatible=True
"""The C-level calls that the port, watches and upstream streams make on a connection."""


cdef class ConnectionCallbacks:
    """The abstract interface that ``Protocol`` implements."""

    cdef void flush(self):
        """Write the response that was deferred to the end of the tick."""
        raise NotImplementedError

    cdef void wake(self):
        """Handle new data for the connection's reader."""
        raise NotImplementedError

    cdef void take_scan_turn(self):
        """Continue a page read that was queued with ``Port.scan_soon``."""
        raise NotImplementedError

    cdef bint is_forwarding(self):
        """Return whether forwarded requests are outstanding."""
        raise NotImplementedError

    cdef object open_upstream(self, object node_id, object sink):
        """Open a stream to another node on behalf of the client."""
        raise NotImplementedError

    cdef void upstream_data(self, bytes data):
        """Handle response bytes from another node."""
        raise NotImplementedError

    cdef void upstream_released(self):
        """Handle the planned close of the idle active stream."""
        raise NotImplementedError

    cdef void upstream_lost(self, object unseen, bint is_clean, bint has_ended):
        """Handle the end of the active stream, whose last ``unseen`` bytes were not delivered.

        ``is_clean`` means that the peer closed it in order, and ``has_ended`` that the client's
        half-close had been forwarded.
        """
        raise NotImplementedError

    cdef void split_done(self, bytes response, bint closes):
        """Send the merged response of a split publish."""
        raise NotImplementedError

    cpdef void set_backpressure(self, bint is_backpressured):
        """Pause or resume reading from the client."""
        raise NotImplementedError

    cpdef void dismiss(self):
        """Drop the client without retrying its request."""
        raise NotImplementedError
