# cython: language_level=3, freethreading_compatible=True
"""The C-level calls that the port and its watches make on a connection."""


cdef class ConnectionCallbacks:
    """The abstract interface that ``ClientSocket`` implements."""

    cdef void flush(self):
        """Write the response that was deferred to the end of the tick."""
        raise NotImplementedError

    cpdef void dismiss(self):
        """Drop the client without retrying its request."""
        raise NotImplementedError


cdef class ReadCallbacks:
    """The abstract interface that ``LogRead`` implements."""

    cdef void wake(self):
        """Handle new data for the reader."""
        raise NotImplementedError

    cdef void take_scan_turn(self):
        """Continue a page read that was queued with ``Port.scan_soon``."""
        raise NotImplementedError
