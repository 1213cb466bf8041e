# cython: language_level=3, freethreading_compatible=True
"""Multiplexes forwarded connections over the links to other nodes.

Writes become frames, and received frames become calls of each stream's sink
(``sprawl._hot.interfaces.Sink``). Each stream is ordered, and gets no callbacks after it
closes. Only a large write exceeds its stream's credit, within a limit that all streams share. This
module does no I/O. Its reference model is ``tests/models/streams.py``.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE

from collections import deque

from sprawl.errors import LinkBroken
from sprawl.limits import (
    FORWARD_FRAME_BYTES,
    FORWARD_FRAME_RECORDS,
    FORWARD_OVERDRAFT_BYTES_MAX,
    FORWARD_WINDOW_BYTES,
)

cdef enum:
    VERSION = 1
    HEAD_BYTES = 12
    OPEN_BYTES = 12
    OPEN = 1
    DATA = 2
    CREDIT = 3
    END = 4
    RESET = 5
    # Flag: the record's receiver opened the stream.
    YOURS = 0x80

ctypedef unsigned long long u64

cdef Py_ssize_t WINDOW_BYTES = FORWARD_WINDOW_BYTES
cdef Py_ssize_t OVERDRAFT_BYTES_MAX = FORWARD_OVERDRAFT_BYTES_MAX
cdef Py_ssize_t FRAME_BYTES = FORWARD_FRAME_BYTES
# Each record has two parts: a header and a body.
cdef Py_ssize_t FRAME_PARTS = 2 * FORWARD_FRAME_RECORDS


cdef inline void put(unsigned char* at, u64 value, int size) noexcept:
    cdef int i
    for i in range(size):
        at[i] = (value >> (8 * i)) & 0xFF


cdef inline u64 get(const unsigned char* at, int size) noexcept:
    cdef int i
    cdef u64 value = 0
    for i in range(size):
        value |= <u64>at[i] << (8 * i)
    return value


cdef bytes number_bytes(u64 value, int size):
    cdef unsigned char out[8]
    put(out, value, size)
    return PyBytes_FromStringAndSize(<char*>out, size)


cdef class Stream:
    """One end of a flow-controlled byte stream between two nodes."""

    cdef readonly bint is_open
    cdef readonly Py_ssize_t backlog_bytes
    cdef public Py_ssize_t high
    cdef public Py_ssize_t low
    cdef public object sink
    # The peer relays the stream to a third node.
    cdef public bint is_relayed
    # The peer dropped the client deliberately, so its request must not be retried.
    cdef readonly bint is_dismissed
    cdef Streams mux
    cdef unsigned int number
    # 0 if this node opened the stream, YOURS if the peer did.
    cdef int direction
    # Negative while the stream is overdrawn.
    cdef Py_ssize_t credit
    cdef object backlog
    cdef bint is_full
    cdef bint ends
    cdef bint has_sent_end
    cdef bint is_reading
    cdef Py_ssize_t owed
    cdef u64 taken
    cdef u64 written

    def write(self, buffer not None):
        cdef bytes data = buffer if type(buffer) is bytes else bytes(buffer)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        if not self.is_open or self.ends:
            return
        self.written += size
        if size <= self.credit and not self.backlog_bytes:
            self.credit -= size
            self.mux.add(DATA | self.direction, self.number, data)
            return
        if self.backlog is None:
            self.backlog = deque()
        self.backlog.append(data)
        self.backlog_bytes += size
        self.flush_backlog()
        if self.backlog_bytes > self.high and not self.is_full:
            self.is_full = True
            self.sink.write_paused()

    def end(self):
        if self.is_open and not self.ends:
            self.ends = True
            self.flush_backlog()

    def reset(self, *, bint dismisses=False):
        if self.is_open:
            self.mux.add(RESET | self.direction, self.number, b"\x01" if dismisses else b"")
            self.mux.drop(self)

    def pause(self):
        self.is_reading = False

    def resume(self):
        self.is_reading = True
        self.grant_credit()

    cdef int take(self, bytes data) except -1:
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        if self.ends and self.direction:
            return 0
        self.owed += size
        self.taken += size
        if self.owed > WINDOW_BYTES + OVERDRAFT_BYTES_MAX:
            raise LinkBroken(f"forwarding stream sent {self.owed} bytes without credit")
        self.sink.fed(data)
        if self.owed >= WINDOW_BYTES // 2:
            self.grant_credit()
        return 0

    cdef int add_credit(self, Py_ssize_t size) except -1:
        self.set_credit(self.credit + size)
        if self.backlog_bytes or self.ends:
            self.flush_backlog()
            if self.is_full and self.backlog_bytes <= self.low and self.is_open:
                self.is_full = False
                self.sink.write_resumed()
        return 0

    cdef int grant_credit(self) except -1:
        if self.is_reading and self.owed and self.is_open:
            self.mux.add(CREDIT | self.direction, self.number, number_bytes(self.owed, 4))
            self.owed = 0
        return 0

    cdef void set_credit(self, Py_ssize_t credit) noexcept:
        self.mux.overdraft_bytes += min(self.credit, 0) - min(credit, 0)
        self.credit = credit

    cdef int flush_backlog(self) except -1:
        cdef Py_ssize_t size, allowed
        cdef bytes data
        while self.backlog_bytes and self.credit > 0:
            data = self.backlog.popleft()
            size, allowed = len(data), self.credit
            # Small writes come from open-ended streams, whose readers may stall for a long time.
            if size > max(allowed, WINDOW_BYTES // 2):
                allowed += OVERDRAFT_BYTES_MAX - self.mux.overdraft_bytes
            if size > allowed:
                self.backlog.appendleft(data[allowed:])
                size = allowed
            self.set_credit(self.credit - size)
            self.backlog_bytes -= size
            for at in range(0, size, WINDOW_BYTES):
                self.mux.add(DATA | self.direction, self.number, data[at:min(at + WINDOW_BYTES, size)])
        # Closing would release an overdraft whose bytes the peer still holds.
        if self.ends and not (self.has_sent_end or self.backlog_bytes or self.credit < 0):
            self.send_end()
        return 0

    cdef int send_end(self) except -1:
        self.has_sent_end = True
        self.mux.add(END | self.direction, self.number, number_bytes(self.taken, 8))
        if self.direction:
            # An END from the accepting side closes both directions.
            self.mux.drop(self)
            self.sink.closed()
        return 0


cdef class Streams:
    """All streams on one link to another node."""

    cdef object accept
    cdef object wake
    cdef object hurry
    cdef object failed
    cdef readonly Py_ssize_t overdraft_bytes
    cdef dict ours
    cdef dict theirs
    cdef unsigned int number
    cdef list parts
    cdef Py_ssize_t size
    cdef object frames

    def __init__(self, accept, *, wake, hurry, failed):
        self.accept = accept
        self.wake = wake
        self.hurry = hurry
        self.failed = failed
        self.ours = {}
        self.theirs = {}
        self.number = 0
        self.parts = []
        self.size = 0
        self.frames = deque()

    @property
    def count(self):
        """The number of open streams, whichever side opened them."""
        return len(self.ours) + len(self.theirs)

    def open(self, str address, int port, int hops, u64 table_epoch, sink):
        cdef unsigned char fields[OPEN_BYTES]
        cdef Stream stream
        self.number += 1
        stream = self.new_stream(self.number, 0)
        stream.sink = sink
        self.ours[self.number] = stream
        put(fields, VERSION, 1)
        put(fields + 1, hops, 1)
        put(fields + 2, port, 2)
        put(fields + 4, table_epoch, 8)
        self.add(OPEN, self.number, PyBytes_FromStringAndSize(<char*>fields, OPEN_BYTES) + address.encode())
        return stream

    def receive(self, bytes body not None):
        cdef const unsigned char* start = <const unsigned char*>PyBytes_AS_STRING(body)
        cdef Py_ssize_t at = 0
        cdef Py_ssize_t end = PyBytes_GET_SIZE(body)
        cdef Py_ssize_t size
        cdef unsigned int number
        cdef int kind
        cdef Stream stream
        while at < end:
            if end - at < HEAD_BYTES:
                raise LinkBroken(f"forwarding frame has {end - at} trailing bytes")
            kind = start[at]
            number = <unsigned int>get(start + at + 4, 4)
            size = <Py_ssize_t>get(start + at + 8, 4)
            at += HEAD_BYTES
            if size > end - at:
                raise LinkBroken(f"forwarding record of {size} bytes is truncated after {end - at}")
            data = PyBytes_FromStringAndSize(<char*>start + at, size)
            at += size
            stream = (self.ours if kind & YOURS else self.theirs).get(number)
            try:
                if stream is None:
                    if kind == OPEN:
                        self.opened(number, data)
                elif kind & ~YOURS == DATA:
                    stream.take(data)
                else:
                    self.handle_control(stream, kind & ~YOURS, data)
            except LinkBroken:
                raise
            except Exception as error:
                # A sink's error affects only its own stream.
                self.failed(error)
                stream = (self.ours if kind & YOURS else self.theirs).get(number)
                if stream is not None:
                    stream.reset()
                    self.notify_lost(stream, 0)

    def take(self):
        if not self.frames:
            if not self.parts:
                return None
            self.close_frame()
        return self.frames.popleft()

    def give_back(self, bytes frame not None):
        self.frames.appendleft(frame)

    def cut(self):
        cdef Stream stream
        unsent = self.unsent()
        for stream in (*self.ours.values(), *self.theirs.values()):
            self.drop(stream)
            self.notify_lost(stream, stream.backlog_bytes + (0 if stream.direction else unsent.get(stream.number, 0)))

    cdef Stream new_stream(self, unsigned int number, int direction):
        cdef Stream stream = Stream.__new__(Stream)
        stream.is_open = True
        stream.is_reading = True
        stream.mux = self
        stream.number = number
        stream.direction = direction
        stream.credit = WINDOW_BYTES
        return stream

    cdef int add(self, int kind, unsigned int number, bytes data) except -1:
        cdef unsigned char head[HEAD_BYTES]
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        if not self.parts and not self.frames:
            self.wake()
        if self.size + size > FRAME_BYTES and self.parts:
            self.close_frame()
        put(head, kind, 4)
        put(head + 4, number, 4)
        put(head + 8, size, 4)
        self.parts.append(PyBytes_FromStringAndSize(<char*>head, HEAD_BYTES))
        self.parts.append(data)
        self.size += size
        # Flush requests early so that the peer can start on them. Responses stay batched.
        if not kind & YOURS and len(self.parts) >= FRAME_PARTS:
            self.hurry()
        return 0

    cdef int drop(self, Stream stream) except -1:
        stream.is_open = False
        stream.set_credit(0)
        (self.theirs if stream.direction else self.ours).pop(stream.number, None)
        return 0

    cdef int notify_lost(self, Stream stream, Py_ssize_t unseen) except -1:
        try:
            stream.sink.cut(unseen)
        except Exception as error:
            # A sink's error affects only its own stream.
            self.failed(error)
        return 0

    cdef dict unsent(self):
        """Discard the queued frames and return the unsent bytes of each locally opened stream."""
        cdef const unsigned char* start
        cdef Py_ssize_t at
        cdef dict unsent = {}
        if self.parts:
            self.close_frame()
        for frame in self.frames:
            start = <const unsigned char*>PyBytes_AS_STRING(frame)
            at = 0
            while at < len(frame):
                number, size = get(start + at + 4, 4), get(start + at + 8, 4)
                if start[at] == DATA:
                    unsent[number] = unsent.get(number, 0) + size
                at += HEAD_BYTES + <Py_ssize_t>size
        self.frames.clear()
        return unsent

    cdef int close_frame(self) except -1:
        self.frames.append(b"".join(self.parts))
        self.parts.clear()
        self.size = 0
        return 0

    cdef int opened(self, unsigned int number, bytes data) except -1:
        cdef const unsigned char* fields = <const unsigned char*>PyBytes_AS_STRING(data)
        cdef Stream stream
        if len(data) < OPEN_BYTES or fields[0] != VERSION:
            raise LinkBroken(f"invalid stream open record, expected version {VERSION}")
        try:
            address = data[OPEN_BYTES:].decode()
        except UnicodeDecodeError as error:
            raise LinkBroken("the client address of a stream is not UTF-8") from error
        stream = self.new_stream(number, YOURS)
        self.theirs[number] = stream
        self.accept(address, get(fields + 2, 2), fields[1], get(fields + 4, 8), stream)
        return 0

    cdef int handle_control(self, Stream stream, int kind, bytes data) except -1:
        cdef const unsigned char* fields = <const unsigned char*>PyBytes_AS_STRING(data)
        if kind == CREDIT and len(data) == 4:
            stream.add_credit(<Py_ssize_t>get(fields, 4))
        elif kind == END and len(data) == 8:
            if not stream.direction:
                # An END from the accepting side closes both directions.
                self.drop(stream)
            stream.sink.ended(stream.written - get(fields, 8))
        elif kind == RESET:
            self.drop(stream)
            stream.is_dismissed = len(data) > 0
            stream.sink.cut(0)
        else:
            raise LinkBroken(f"unknown forwarding record: kind {kind}, {len(data)} bytes")
        return 0


cdef class FrameExchange:
    """Passes frames between each peer's streams and its link."""

    cdef readonly str _node_id
    cdef readonly dict _streams_by_peer
    cdef object send
    cdef object call_soon

    def __init__(self, str node_id not None, send, call_soon):
        self._node_id = node_id
        self._streams_by_peer = {}
        self.send = send
        self.call_soon = call_soon

    def receive(self, node_id, bytes body not None):
        if (streams := self._streams_by_peer.get(node_id)) is not None:
            streams.receive(body)
            # Send all responses that are ready in one frame.
            self.flush(node_id)

    cpdef flush(self, node_id):
        streams = self._streams_by_peer.get(node_id)
        while streams is not None and (frame := streams.take()) is not None:
            if node_id == self._node_id:
                self.call_soon(self.receive, node_id, frame)
            elif not self.send(node_id, frame):
                # Either credit will return, or the link is about to be reported down.
                streams.give_back(frame)
                return
