"""Reference model of ``sprawl._hot.streams``, which multiplexes streams over one peer link.

Each stream delivers bytes in order, exceeds its credit only for a large write, and makes no
callbacks after closing. The model performs no I/O.
"""

import struct
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from typing import Final, Protocol, cast

from sprawl._hot.interfaces import Sink
from sprawl.errors import LinkBroken
from sprawl.limits import (
    FORWARD_FRAME_BYTES,
    FORWARD_FRAME_RECORDS,
    FORWARD_OVERDRAFT_BYTES_MAX,
    FORWARD_WINDOW_BYTES,
)

VERSION: Final = 1
_HEAD: Final = struct.Struct("<B3xII")
_OPEN: Final = struct.Struct("<BBHQ")
_CREDIT: Final = struct.Struct("<I")
_END: Final = struct.Struct("<Q")
_YOURS: Final = 0x80


class AcceptedSink(Sink, Protocol):
    """The sink of a stream that the peer opened."""

    def closed(self) -> None:
        """Handle a completed close: everything written before ``end`` has been sent."""


class Kind(IntEnum):
    """Record type. Bit 7 is set if the record's receiver opened the stream."""

    OPEN = 1
    DATA = 2
    CREDIT = 3
    END = 4
    RESET = 5


_DATA: Final = int(Kind.DATA)
_ANSWER: Final = _DATA | _YOURS


class Stream:
    """One end of a forwarded connection."""

    __slots__ = (
        "_backlog",
        "_bundle",
        "_credit",
        "_ends",
        "_has_sent_end",
        "_is_full",
        "_is_taking",
        "_mark",
        "_owed",
        "_taken",
        "backlog_bytes",
        "high",
        "is_dismissed",
        "is_open",
        "low",
        "number",
        "sink",
        "written",
    )

    def __init__(self, bundle: Streams, number: int, mark: int) -> None:
        self.number = number
        self.is_open = True
        self.is_dismissed = False
        self.backlog_bytes = 0
        self.high = 0
        self.low = 0
        self.written = 0
        self.sink: Sink
        self._bundle = bundle
        # 0 on streams that we opened, bit 7 on those of the other node.
        self._mark = mark
        self._credit = FORWARD_WINDOW_BYTES
        self._backlog: deque[bytes] = deque()
        self._is_full = False
        self._ends = self._has_sent_end = False
        self._is_taking = True
        self._owed = 0
        self._taken = 0

    def write(self, data: bytes) -> None:
        """Send bytes, buffering those that exceed the available credit."""
        if not self.is_open or self._ends:
            return
        size = len(data)
        self.written += size
        if size <= self._credit and not self._backlog:
            self._credit -= size
            self._bundle.add(_DATA | self._mark, self.number, data)
            return
        self._backlog.append(data)
        self.backlog_bytes += size
        self._send_on()
        if self.backlog_bytes > self.high and not self._is_full:
            self._is_full = True
            self.sink.write_paused()

    def end(self) -> None:
        """Close the write side after the backlog is sent."""
        if self.is_open and not self._ends:
            self._ends = True
            self._send_on()

    def reset(self, *, dismisses: bool = False) -> None:
        """Abort the stream without notifying the sink."""
        if self.is_open:
            self._bundle.add(Kind.RESET | self._mark, self.number, b"\x01" * dismisses)
            self._bundle.drop(self)

    def pause(self) -> None:
        """Stop granting credit to the peer."""
        self._is_taking = False

    def resume(self) -> None:
        """Resume granting credit for received data."""
        self._is_taking = True
        self._repay()

    # --- Called by Streams. ---

    def take(self, data: bytes) -> None:
        """Deliver received bytes to the sink."""
        if self._ends and self._mark:
            return
        size = len(data)
        self._owed += size
        self._taken += size
        if self._owed > FORWARD_WINDOW_BYTES + FORWARD_OVERDRAFT_BYTES_MAX:
            raise LinkBroken(f"a stream brought {self._owed} bytes without credit")
        self.sink.fed(data)
        if self._owed >= FORWARD_WINDOW_BYTES // 2:
            self._repay()

    def credited(self, size: int) -> None:
        """Add credit from the peer and send buffered data."""
        self._credit += size
        if self._backlog or self._ends:
            self._send_on()
            if self._is_full and self.backlog_bytes <= self.low and self.is_open:
                self._is_full = False
                self.sink.write_resumed()

    def _repay(self) -> None:
        if self._is_taking and self._owed and self.is_open:
            self._bundle.add(Kind.CREDIT | self._mark, self.number, _CREDIT.pack(self._owed))
            self._owed = 0

    def _send_on(self) -> None:
        while self._backlog and self._credit > 0:
            data, allowed = self._backlog.popleft(), self._credit
            if len(data) > FORWARD_WINDOW_BYTES // 2:
                allowed += FORWARD_OVERDRAFT_BYTES_MAX - self._bundle.overdraft_bytes
            if len(data) > allowed:
                self._backlog.appendleft(data[allowed:])
                data = data[:allowed]
            self._credit -= len(data)
            self.backlog_bytes -= len(data)
            for at in range(0, len(data), FORWARD_WINDOW_BYTES):
                part = data[at : at + FORWARD_WINDOW_BYTES]
                self._bundle.add(_DATA | self._mark, self.number, part)
        if self._ends and not self._has_sent_end and not self._backlog and self._credit >= 0:
            self._say_end()

    def _say_end(self) -> None:
        self._has_sent_end = True
        self._bundle.add(Kind.END | self._mark, self.number, _END.pack(self._taken))
        if self._mark:
            # END from the accepting side closes both directions.
            self._bundle.drop(self)
            cast("AcceptedSink", self.sink).closed()


class Streams:
    """All streams on one peer link.

    ``accept(address, port, hops, table_epoch, stream)`` must set an incoming stream's sink.
    ``wake`` signals pending output, ``hurry`` requests an immediate flush, and ``failed`` receives
    exceptions raised by sinks.
    """

    def __init__(
        self,
        accept: Callable[[str, int, int, int, Stream], None],
        *,
        wake: Callable[[], None],
        hurry: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._accept = accept
        self._wake = wake
        self._hurry = hurry
        self._failed = failed
        self._ours: dict[int, Stream] = {}
        self._theirs: dict[int, Stream] = {}
        self._number = 0
        self._parts: list[bytes] = []
        self._bytes = 0
        self._frames: deque[bytes] = deque()

    @property
    def count(self) -> int:
        """Open streams, of both directions."""
        return len(self._ours) + len(self._theirs)

    @property
    def overdraft_bytes(self) -> int:
        """The bytes that the open streams have sent beyond their credit."""
        return sum(max(0, -one._credit) for one in (*self._ours.values(), *self._theirs.values()))

    def open(self, address: str, port: int, hops: int, table_epoch: int, sink: Sink) -> Stream:
        """Begins a stream for a client."""
        self._number += 1
        stream = self._ours[self._number] = Stream(self, self._number, 0)
        stream.sink = sink
        said = _OPEN.pack(VERSION, hops, port, table_epoch)
        self.add(Kind.OPEN, self._number, said + address.encode())
        return stream

    def receive(self, body: bytes) -> None:
        """Process a frame from the peer. Raise LinkBroken if it is malformed."""
        at, end = 0, len(body)
        ours, theirs = self._ours, self._theirs
        while at < end:
            if end - at < _HEAD.size:
                raise LinkBroken(f"a frame of forwarded requests ends in {end - at} odd bytes")
            kind, number, size = _HEAD.unpack_from(body, at)
            start = at + _HEAD.size
            at = start + size
            if at > end:
                raise LinkBroken(f"a record of {size} bytes is cut after {end - start}")
            data = body[start:at]
            stream = ours.get(number) if kind & _YOURS else theirs.get(number)
            try:
                if stream is None:
                    if kind == Kind.OPEN:
                        self._opened(number, data)
                elif kind in (_DATA, _ANSWER):
                    stream.take(data)
                else:
                    self._heard(stream, kind & ~_YOURS, data)
            except (LinkBroken, struct.error, UnicodeDecodeError) as error:
                raise LinkBroken(f"a record of kind {kind} is not valid: {error}") from error
            except Exception as error:  # noqa: BLE001 # isolate the failure to one stream
                self._failed(error)
                if stream is not None and stream.is_open:
                    stream.reset()
                    self._cut(stream, 0)

    def add(self, kind: int, number: int, data: bytes) -> None:
        """Queue an outgoing record."""
        if not self._parts and not self._frames:
            self._wake()
        size = len(data)
        if self._bytes + size > FORWARD_FRAME_BYTES and self._parts:
            self._close_frame()
        self._parts += (_HEAD.pack(kind, number, size), data)
        self._bytes += size
        # Each record has two parts. Flush requests early so the peer can start; batch responses.
        if not kind & _YOURS and len(self._parts) >= 2 * FORWARD_FRAME_RECORDS:
            self._hurry()

    def take(self) -> bytes | None:
        """Dequeue the next frame. It counts as sent unless passed to ``give_back``."""
        if not self._frames:
            if not self._parts:
                return None
            self._close_frame()
        return self._frames.popleft()

    def give_back(self, frame: bytes) -> None:
        """Return an unsent frame to the front of the queue."""
        self._frames.appendleft(frame)

    def drop(self, stream: Stream) -> None:
        """Forgets a stream that ended."""
        stream.is_open = False
        known = self._theirs if stream._mark else self._ours
        known.pop(stream.number, None)

    def cut(self) -> None:
        """Abort all streams after the link fails."""
        unsent = self._unsent()
        for stream in (*self._ours.values(), *self._theirs.values()):
            self.drop(stream)
            number = stream.number
            waiting = 0 if stream._mark else unsent.get(number, 0)
            self._cut(stream, stream.backlog_bytes + waiting)

    def _cut(self, stream: Stream, unseen: int) -> None:
        try:
            stream.sink.cut(unseen)
        except Exception as error:  # noqa: BLE001 # isolate the failure to one stream
            self._failed(error)

    def _unsent(self) -> dict[int, int]:
        """Discard queued frames and return the unsent byte count of each outgoing stream."""
        if self._parts:
            self._close_frame()
        unsent: dict[int, int] = {}
        for frame in self._frames:
            at = 0
            while at < len(frame):
                kind, number, size = _HEAD.unpack_from(frame, at)
                at += _HEAD.size + size
                if kind == _DATA:
                    unsent[number] = unsent.get(number, 0) + size
        self._frames.clear()
        return unsent

    def _close_frame(self) -> None:
        self._frames.append(b"".join(self._parts))
        self._parts.clear()
        self._bytes = 0

    def _opened(self, number: int, data: bytes) -> None:
        version, hops, port, table_epoch = _OPEN.unpack_from(data)
        if version != VERSION:
            raise LinkBroken(f"a stream of version {version} instead of {VERSION}")
        address = data[_OPEN.size :].decode()
        stream = self._theirs[number] = Stream(self, number, _YOURS)
        self._accept(address, port, hops, table_epoch, stream)

    def _heard(self, stream: Stream, kind: int, data: bytes) -> None:
        if kind == Kind.CREDIT:
            stream.credited(*_CREDIT.unpack(data))
        elif kind == Kind.END:
            (taken,) = _END.unpack(data)
            if not stream._mark:  # both directions are closed
                self.drop(stream)
            stream.sink.ended(stream.written - taken)
        elif kind == Kind.RESET:
            self.drop(stream)
            stream.is_dismissed = bool(data)
            stream.sink.cut(0)
        else:
            raise LinkBroken(f"kind {kind} is not known")
