# cython: language_level=3, freethreading_compatible=True
"""Sends a topic's messages to a WebSocket. A publish wakes each of its readers, so this runs no Python."""

cdef long long PULL_BYTES_MAX = 256 * 1024
cdef long long PULL_MESSAGES_MAX = 1_000
cdef int NORMAL_CLOSURE = 1000
cdef int INTERNAL_ERROR = 1011


cdef class SocketRead:
    """Writes a native reader's frames while there is credit and the write buffer is not full."""

    cdef object socket
    cdef object reader
    cdef object credit
    cdef object fetch
    cdef object call_soon
    cdef object now_ns
    cdef bint is_scheduled
    cdef bint is_fetching

    def __init__(self, socket, reader, credit, *, fetch, call_soon, now_ns):
        self.socket = socket
        self.reader = reader
        self.credit = credit
        self.fetch = fetch
        self.call_soon = call_soon
        self.now_ns = now_ns

    cpdef deliver(self):
        cdef long long messages, size
        socket, reader = self.socket, self.reader
        messages, size = self.credit.left()
        if messages <= 0 or size <= 0 or self.is_fetching:
            return
        if (write := socket.direct_write) is None:
            if socket.is_paused or not socket.is_open:
                return
            write = socket.send_frames
        frames = reader.pull(min(PULL_BYTES_MAX, size), min(PULL_MESSAGES_MAX, messages), self.now_ns())
        if frames is not None:
            # A proxy strips the labels, so they cost no credit.
            self.credit.spend(reader.messages, len(<bytes>frames) - <Py_ssize_t>reader.label_bytes)
            write(frames)
        if reader.ended:
            socket.close(NORMAL_CLOSURE, "end of stream")
        elif reader.more:
            # Without frames, every message examined was filtered out, or the next ones are on disk.
            self.is_fetching = frames is None and self.fetch(reader, self._fetched)
            if not self.is_fetching and not self.is_scheduled:
                self.is_scheduled = True
                self.call_soon(self._deliver_more)

    def _fetched(self, is_fed):
        self.is_fetching = False
        if is_fed:
            self.deliver()
        else:
            self.socket.close(INTERNAL_ERROR, "the disk cannot be read now")

    def _deliver_more(self):
        self.is_scheduled = False
        self.deliver()
