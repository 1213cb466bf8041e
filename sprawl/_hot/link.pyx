# cython: language_level=3, freethreading_compatible=True
"""Moves bytes between a peer connection's socket and its native ``Link``.

The socket reads into a buffer that the link decrypts in place. Appends, acks and commit positions go
from there to the replication dispatcher, without becoming Python objects.
"""

cimport cython
from libc.string cimport memmove

from sprawl.errors import LinkBroken
from sprawl.limits import LINK_UNSENT_BYTES_MAX, LINK_WRITE_BYTES_MAX

# Flags in the result of ``Link.receive``. They must match those in native/src/link.rs.
cdef enum:
    DISPATCHED = 1
    APPENDED = 2
    HAS_EVENTS = 4
    CREDITED = 8
    HAS_UNSENT = 16

# The kind of a one-way message among the frames that ``Link.receive`` returns.
cdef enum:
    FRAME_MESSAGE = 1

# The receive buffer doubles whenever a read fills it. It exceeds the maximum only for a larger record.
cdef Py_ssize_t BUFFER_BYTES_MIN = 4 * 1024
cdef Py_ssize_t BUFFER_BYTES_MAX = 512 * 1024
cdef Py_ssize_t WRITE_BYTES_MAX = LINK_WRITE_BYTES_MAX
cdef Py_ssize_t UNSENT_BYTES_MAX = LINK_UNSENT_BYTES_MAX


@cython.final
cdef class TrafficCounter:
    """Counts the encrypted bytes that a node's links send and receive."""

    cdef readonly unsigned long long total_bytes


cdef class LinkProtocol:
    """The data path of a peer connection, as an ``asyncio.BufferedProtocol``.

    The subclass sets ``_transport``, runs the handshake, sets ``_link``, and implements the methods
    that start with ``_on_``.
    """

    cdef public object _transport
    cdef public object _link
    # Whether a send has failed for lack of credit.
    cdef public bint _is_blocked
    cdef object loop
    cdef TrafficCounter traffic
    # Received bytes that the link has not consumed are at ``buffer[start:end]``.
    cdef bytearray buffer
    cdef object view
    cdef Py_ssize_t start
    cdef Py_ssize_t end
    cdef Py_ssize_t peak_end
    cdef bint is_up
    cdef bint is_closed
    cdef bint is_flush_scheduled
    cdef object dispatcher
    cdef object peer_number
    cdef object now_ns
    cdef object on_dispatched
    cdef object peer_id
    cdef dict message_handlers

    def __init__(self, loop, TrafficCounter traffic not None):
        self.loop = loop
        self.traffic = traffic
        self.message_handlers = {}
        self.move_to_buffer(BUFFER_BYTES_MIN)

    # Receiving

    def get_buffer(self, sizehint):
        """Return the free part of the receive buffer."""
        return self.view[self.end :] if self.end else self.view

    def buffer_updated(self, Py_ssize_t nbytes):
        """Continue the handshake, or handle the records that are now complete."""
        cdef Py_ssize_t unused
        if self.is_closed:
            self.start = self.end = 0
            return
        self.end += nbytes
        self.peak_end = max(self.peak_end, self.end)
        if self._link is None:
            unused = self._on_handshake_data(bytes(self.view[: self.end]))
            self.start, nbytes = self.end - unused, unused
            if not unused:
                self.start = self.end = 0
                return
        self.traffic.total_bytes += nbytes
        try:
            self.receive()
        except LinkBroken as error:
            self.close(error)

    cdef void receive(self):
        cdef Py_ssize_t consumed
        cdef int flags
        if self.dispatcher is None:
            consumed, flags, frames = self._link.receive(self.buffer, self.start, self.end)
        else:
            consumed, flags, frames = self._link.receive(
                self.buffer, self.start, self.end, self.dispatcher, self.peer_number, self.now_ns()
            )
        self.start += consumed
        self.make_room()
        if not self.is_up:
            self.is_up = self._on_probe_input(bool(frames))
        if flags & DISPATCHED:
            self.on_dispatched((flags & APPENDED) != 0, (flags & HAS_EVENTS) != 0)
        if frames:
            self.handle_frames(frames)
        if flags & CREDITED and self._is_blocked and not self.is_closed:
            self._is_blocked = False
            self._on_credit()
        if flags & HAS_UNSENT:
            self._flush_soon()

    cdef void handle_frames(self, list frames):
        for kind, channel, frame_id, body in frames:
            if self.is_closed:
                return
            if kind != FRAME_MESSAGE:
                self._on_call_frame(kind, channel, frame_id, body)
            elif (handler := self.message_handlers.get(channel)) is not None:
                handler(self.peer_id, body)
            else:
                raise LinkBroken(f"no handler for messages on channel {channel}")

    cdef void make_room(self):
        """Ensure that the next read has space, moving an incomplete record only if it must."""
        cdef Py_ssize_t size = len(self.buffer)
        cdef char *data = self.buffer
        if self.end == size and (size < BUFFER_BYTES_MAX or self.start == 0):
            self.move_to_buffer(2 * size)
        elif self.start == self.end or (self.start and 4 * self.end > 3 * size):
            memmove(data, data + self.start, self.end - self.start)
            self.start, self.end = 0, self.end - self.start

    cdef void move_to_buffer(self, Py_ssize_t size):
        """Replace the buffer. It cannot be resized, because the transport may hold a view of it."""
        cdef bytearray replacement = bytearray(size)
        if self.end > self.start:
            replacement[: self.end - self.start] = self.view[self.start : self.end]
        self.buffer, self.view = replacement, memoryview(replacement)
        self.start, self.end = 0, self.end - self.start

    def _shrink_buffer(self):
        """Halve the receive buffer if it has been mostly empty since the last call."""
        cdef Py_ssize_t size = len(self.buffer)
        if size > BUFFER_BYTES_MIN and 4 * self.peak_end < size:
            self.move_to_buffer(size // 2)
        self.peak_end = self.end

    def _accept_messages(self, peer_id, dict handlers not None):
        """Pass each one-way message to ``handlers[channel](peer_id, body)``."""
        self.peer_id, self.message_handlers = peer_id, handlers

    def attach_dispatcher(self, dispatcher, peer_number, now_ns, on_dispatched):
        """Exchange steady-state replication messages directly with ``dispatcher``.

        ``on_dispatched(has_appended, has_events)`` is called after each read that contained any.
        """
        self.dispatcher, self.peer_number = dispatcher, peer_number
        self.now_ns, self.on_dispatched = now_ns, on_dispatched
        dispatcher.attach_link(peer_number, self._link, self.flush)

    def _stop(self):
        """Ignore all further input, and write nothing more."""
        self.is_closed = True

    # Sending

    cpdef bint send(self, channel, body):
        """Queue a one-way message. Return False if the channel has no flow-control credit."""
        if self._link.send(channel, body):
            self._flush_soon()
            return True
        self._is_blocked = True
        return False

    def credit(self, channel):
        """Return the bytes that may be sent on the channel now."""
        return self._link.credit(channel)

    cpdef void flush(self):
        """Write queued frames now. Bulk frames stay queued while the socket is full."""
        cdef Py_ssize_t waiting
        cdef bytes records
        if self._link is None or self._transport is None or self.is_closed:
            return
        while self._link.unsent_bytes:
            waiting = self._transport.get_write_buffer_size()
            records = self._link.take(0 if waiting > WRITE_BYTES_MAX else 2 * WRITE_BYTES_MAX - waiting)
            if not records:
                return
            self.traffic.total_bytes += len(records)
            self._transport.write(records)

    cpdef void _flush_soon(self):
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self.loop.call_soon(self._flush_and_check)

    def _flush_and_check(self):
        """Write queued frames, and report a peer for which too much data remains unsent."""
        self.is_flush_scheduled = False
        self.flush()
        if self._link is None or self._transport is None or self.is_closed:
            return
        if self._link.unsent_bytes + self._transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            self._on_stalled()

    def resume_writing(self):
        """Write queued records now that the socket buffer has drained."""
        self._flush_and_check()


@cython.final
cdef class ChannelSender:
    """Sends the messages of one channel, without a Python call. ``links`` is by node id."""

    cdef dict links
    cdef object channel

    def __init__(self, dict links not None, channel):
        self.links, self.channel = links, channel

    def __call__(self, node_id, body):
        """Queue a message. Return False, sending nothing, without a link or credit."""
        cdef LinkProtocol link = self.links.get(node_id)
        return link is not None and link.send(self.channel, body)
