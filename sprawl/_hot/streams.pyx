# cython: language_level=3, freethreading_compatible=True
"""The streams that a node shares with one other node: numbers, credit, order.

In: bytes to write, and frames of the other node. Out: frames, and calls of each stream's sink
(``sprawl.cluster.forward.streams.Sink``). Invariants: a stream's bytes are in order; no more than its credit is on the
way; a stream that ended is never heard of again. No clock, no socket, no loop. ``tests/models/streams.py`` is its slow
twin. Design: docs/design/forwarding.md.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE

from collections import deque

from sprawl.errors import LinkBroken
from sprawl.limits import FORWARD_FRAME_BYTES, FORWARD_FRAME_RECORDS, FORWARD_WINDOW_BYTES

cdef enum:
    VERSION = 1
    HEAD_BYTES = 12
    OPEN_BYTES = 12
    OPEN = 1
    DATA = 2
    CREDIT = 3
    END = 4
    RESET = 5
    # The record is about a stream that its receiver opened.
    YOURS = 0x80

ctypedef unsigned long long u64

cdef Py_ssize_t WINDOW_BYTES = FORWARD_WINDOW_BYTES
cdef Py_ssize_t FRAME_BYTES = FORWARD_FRAME_BYTES
# Each is a head and a body.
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
    """One connection between two nodes, seen from one of them."""

    cdef readonly bint is_open
    cdef readonly Py_ssize_t backlog_bytes
    cdef public Py_ssize_t high
    cdef public Py_ssize_t low
    cdef public object sink
    # Its other node asks another one in turn.
    cdef public bint is_relayed
    # The other node has dropped its client, which is not to be served by another one.
    cdef readonly bint is_dismissed
    cdef Streams bundle
    cdef unsigned int number
    # 0 on streams that we opened, YOURS on those of the other node.
    cdef int mark
    cdef Py_ssize_t credit
    cdef object backlog
    cdef bint is_full
    cdef bint ends
    cdef bint is_taking
    cdef Py_ssize_t owed
    cdef u64 taken
    cdef u64 written

    def write(self, bytes data not None):
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        if not self.is_open or self.ends:
            return
        self.written += size
        if size <= self.credit and not self.backlog_bytes:
            self.credit -= size
            self.bundle.add(DATA | self.mark, self.number, data)
            return
        if self.backlog is None:
            self.backlog = deque()
        self.backlog.append(data)
        self.backlog_bytes += size
        self.send_on()
        if self.backlog_bytes > self.high and not self.is_full:
            self.is_full = True
            self.sink.write_paused()

    def end(self):
        if self.is_open and not self.ends:
            self.ends = True
            if not self.backlog_bytes:
                self.say_end()

    def reset(self, *, bint dismisses=False):
        if self.is_open:
            self.bundle.add(RESET | self.mark, self.number, b"\x01" if dismisses else b"")
            self.bundle.drop(self)

    def pause(self):
        self.is_taking = False

    def resume(self):
        self.is_taking = True
        self.repay()

    cdef int take(self, bytes data) except -1:
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        if self.ends and self.mark:
            return 0
        self.owed += size
        self.taken += size
        if self.owed > WINDOW_BYTES:
            raise LinkBroken(f"a stream brought {self.owed} bytes without credit")
        self.sink.fed(data)
        if self.owed >= WINDOW_BYTES // 2:
            self.repay()
        return 0

    cdef int credited(self, Py_ssize_t size) except -1:
        self.credit += size
        if self.backlog_bytes:
            self.send_on()
            if self.is_full and self.backlog_bytes <= self.low and self.is_open:
                self.is_full = False
                self.sink.write_resumed()
        return 0

    cdef int repay(self) except -1:
        if self.is_taking and self.owed and self.is_open:
            self.bundle.add(CREDIT | self.mark, self.number, number_bytes(self.owed, 4))
            self.owed = 0
        return 0

    cdef int send_on(self) except -1:
        cdef Py_ssize_t size
        cdef bytes data
        while self.backlog_bytes and self.credit:
            data = self.backlog.popleft()
            size = len(data)
            if size > self.credit:
                self.backlog.appendleft(data[self.credit:])
                size = self.credit
                data = data[:size]
            self.credit -= size
            self.backlog_bytes -= size
            self.bundle.add(DATA | self.mark, self.number, data)
        if self.ends and not self.backlog_bytes:
            self.say_end()
        return 0

    cdef int say_end(self) except -1:
        self.bundle.add(END | self.mark, self.number, number_bytes(self.taken, 8))
        if self.mark:
            # The side that was opened to closes for good.
            self.bundle.drop(self)
            self.sink.closed()
        return 0


cdef class Streams:
    """All streams with one node, while one link to it lasts."""

    cdef object accept
    cdef object wake
    cdef object hurry
    cdef object failed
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
        """Open streams, of both directions."""
        return len(self.ours) + len(self.theirs)

    def open(self, str address, int port, int hops, u64 table_epoch, sink):
        cdef unsigned char said[OPEN_BYTES]
        cdef Stream stream
        self.number += 1
        stream = self.new_stream(self.number, 0)
        stream.sink = sink
        self.ours[self.number] = stream
        put(said, VERSION, 1)
        put(said + 1, hops, 1)
        put(said + 2, port, 2)
        put(said + 4, table_epoch, 8)
        self.add(OPEN, self.number, PyBytes_FromStringAndSize(<char*>said, OPEN_BYTES) + address.encode())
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
                raise LinkBroken(f"a frame of forwarded requests ends in {end - at} odd bytes")
            kind = start[at]
            number = <unsigned int>get(start + at + 4, 4)
            size = <Py_ssize_t>get(start + at + 8, 4)
            at += HEAD_BYTES
            if size > end - at:
                raise LinkBroken(f"a record of {size} bytes is cut after {end - at}")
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
                    self.heard(stream, kind & ~YOURS, data)
            except LinkBroken:
                raise
            except Exception as error:
                # Of one connection; the others go on.
                self.failed(error)
                stream = (self.ours if kind & YOURS else self.theirs).get(number)
                if stream is not None:
                    stream.reset()
                    self.tell_cut(stream, 0)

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
            self.tell_cut(stream, stream.backlog_bytes + (0 if stream.mark else unsent.get(stream.number, 0)))

    cdef Stream new_stream(self, unsigned int number, int mark):
        cdef Stream stream = Stream.__new__(Stream)
        stream.is_open = True
        stream.is_taking = True
        stream.bundle = self
        stream.number = number
        stream.mark = mark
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
        # What is asked can be worked on meanwhile; answers come together.
        if not kind & YOURS and len(self.parts) >= FRAME_PARTS:
            self.hurry()
        return 0

    cdef int drop(self, Stream stream) except -1:
        stream.is_open = False
        (self.theirs if stream.mark else self.ours).pop(stream.number, None)
        return 0

    cdef int tell_cut(self, Stream stream, Py_ssize_t unseen) except -1:
        try:
            stream.sink.cut(unseen)
        except Exception as error:
            # Of one connection; the others go on.
            self.failed(error)
        return 0

    cdef dict unsent(self):
        """Bytes of our streams in frames that did not leave."""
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
        cdef const unsigned char* said = <const unsigned char*>PyBytes_AS_STRING(data)
        cdef Stream stream
        if len(data) < OPEN_BYTES or said[0] != VERSION:
            raise LinkBroken(f"a stream does not begin as version {VERSION} does")
        try:
            address = data[OPEN_BYTES:].decode()
        except UnicodeDecodeError as error:
            raise LinkBroken("a client's address is not text") from error
        stream = self.new_stream(number, YOURS)
        self.theirs[number] = stream
        self.accept(address, get(said + 2, 2), said[1], get(said + 4, 8), stream)
        return 0

    cdef int heard(self, Stream stream, int kind, bytes data) except -1:
        cdef const unsigned char* said = <const unsigned char*>PyBytes_AS_STRING(data)
        if kind == CREDIT and len(data) == 4:
            stream.credited(<Py_ssize_t>get(said, 4))
        elif kind == END and len(data) == 8:
            if not stream.mark:
                # It is closed for good.
                self.drop(stream)
            stream.sink.ended(stream.written - get(said, 8))
        elif kind == RESET:
            self.drop(stream)
            stream.is_dismissed = len(data) > 0
            stream.sink.cut(0)
        else:
            raise LinkBroken(f"a record of kind {kind} with {len(data)} bytes is not known")
        return 0
