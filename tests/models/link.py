"""Reference model of ``sprawl._native.Link``. It is the implementation that version 0.2.0 runs.

It has no I/O, clock or randomness. Queued data is bounded by the credit that the peer granted. No
channel waits for another's credit, and replies need none. A link is unusable after LinkBroken.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

from sprawl.cluster.links.handshake import Keys
from sprawl.cluster.links.heartbeats import IN_USE, PONG, RECEIVED
from sprawl.errors import LinkBroken, TooLarge
from sprawl.limits import (
    LINK_BODY_BYTES_MAX,
    LINK_BULK_CREDIT_BYTES,
    LINK_CREDIT_BYTES,
    LINK_KEY_RECORDS_MAX,
    LINK_PART_BYTES,
    LINK_REQUESTS_MAX,
)
from sprawl.rpc.channels import CHANNELS_END, Channel
from tests.models.link_frames import HEAD, Frame, Kind, decode_frames, frame_header
from tests.models.link_records import Opener, Sealer

URGENT: Final = frozenset({Channel.RAFT, Channel.PUSH_PULL, Channel.ACKS})
"""Channels whose frames the sender writes ahead of all others."""

CREDIT: Final[Mapping[int, int]] = {
    channel: LINK_BULK_CREDIT_BYTES
    if channel in (Channel.REPLICATION, Channel.FORWARD, Channel.READS)
    else LINK_CREDIT_BYTES
    for channel in Channel
}
"""The flow-control window of each channel, in bytes per peer."""

_CREDIT_RETURN_DIVISOR: Final = 4
"""Credit is returned once 1/n of a channel's window has been processed."""

_CREDIT_MAX: Final = 1 << 40
"""More accumulated credit than this indicates a faulty peer."""

_CONTROL: Final = 1
"""The placeholder channel of pings and pongs."""

_Buffers = list[bytes | memoryview]


class Link:
    """Turns messages and requests into encrypted records, and received bytes into frames.

    ``is_credited`` is set when a blocked send may succeed; the driver resets it. ``channel_max`` is
    the highest channel that the peer knows.
    """

    def __init__(
        self,
        keys: Keys,
        channel_max: int = CHANNELS_END - 1,
        key_records_max: int = LINK_KEY_RECORDS_MAX,
    ) -> None:
        self._sealer: Final = Sealer(keys.sealing, key_records_max)
        self._opener: Final = Opener(keys.opening, key_records_max)
        self._urgent: Final = _Queue()
        self._bulk: Final = _Queue()
        self._queues: Final = [
            self._urgent if c in URGENT else self._bulk for c in range(CHANNELS_END)
        ]
        # Per channel: bytes that we may send; received bytes whose credit has not been returned;
        # and the part of those that has been processed.
        self._credit: Final = [0] * CHANNELS_END
        self._charged: Final = [0] * CHANNELS_END
        self._settled: Final = [0] * CHANNELS_END
        self._parts: Final[dict[int, _Parts]] = {}
        self._requests: Final[dict[int, tuple[int, int]]] = {}
        self._request_id = 0
        # Our requests without a response, including those that timed out locally.
        self._pending_count = 0
        self.is_credited = False
        self._activity = RECEIVED
        for channel, granted in CREDIT.items():
            if channel <= channel_max:
                self._urgent.add(frame_header(Kind.CREDIT, channel, granted, 0), b"")

    @property
    def unsent_bytes(self) -> int:
        """The queued bytes that ``take`` has not returned yet."""
        return self._urgent.bytes + self._bulk.bytes

    def credit(self, channel: int) -> int:
        """Return a channel's flow-control credit in bytes. If positive, one body may exceed it."""
        return self._credit[channel]

    def send(self, channel: int, body: bytes) -> bool:
        """Queue a one-way message. Return False if the channel has no flow-control credit."""
        self._record_message(channel)
        if self._credit[channel] <= 0:
            return False
        self._add(Kind.MESSAGE, channel, 0, body)
        self._credit[channel] -= HEAD.size + len(body)
        return True

    def request(self, channel: int, body: bytes) -> int:
        """Queue a request and return its id, or 0 without credit or with too many pending."""
        if self._credit[channel] <= 0 or self._pending_count >= LINK_REQUESTS_MAX:
            return 0
        self._add(Kind.REQUEST, channel, self._request_id + 1, body)
        self._credit[channel] -= HEAD.size + len(body)
        self._request_id += 1
        self._pending_count += 1
        return self._request_id

    def reply(self, request_id: int, body: bytes, kind: Kind = Kind.REPLY) -> None:
        """Queue the only response to a request. After TooLarge the request is still pending.

        ``kind`` is ``FAILURE`` if ``body`` is an encoded error.
        """
        channel, cost = self._requests[request_id]
        self._add(kind, channel, request_id, body)
        del self._requests[request_id]
        self._settle(channel, cost)

    def receive(self, data: bytes) -> list[Frame]:
        """Decrypt received bytes and return the complete messages, requests and responses.

        The caller must process the messages before the next ``take``, which may return their
        credit. Raises LinkBroken, after which the connection must be closed.
        """
        self._activity |= RECEIVED
        found = []
        for record in self._opener.open(data):
            for frame in decode_frames(record):
                kind, channel, frame_id, _ = frame
                if kind >= Kind.PART:
                    self._control(frame)
                    continue
                if self._parts and channel in self._parts:
                    frame = self._parts.pop(channel).finish(frame)  # noqa: PLW2901 # reassembled
                if kind == Kind.REQUEST:
                    cost = self._charge(channel, frame.body)
                    if frame_id in self._requests or len(self._requests) >= LINK_REQUESTS_MAX:
                        raise LinkBroken(
                            f"request {frame_id} is already pending or exceeds link_requests_max "
                            f"{LINK_REQUESTS_MAX}"
                        )
                    self._requests[frame_id] = channel, cost
                elif kind == Kind.MESSAGE:
                    self._record_message(channel)
                    self._settle(channel, self._charge(channel, frame.body))
                else:
                    self._on_response()
                found.append(frame)
        return found

    def take(self, *, allow_bulk: bool = True) -> bytes | bytearray:
        """Return the next encrypted record to write to the socket, or b"" if there is none.

        Without ``allow_bulk``, only control traffic is returned, such as Raft, acks and pings.
        """
        urgent, bulk = self._urgent, self._bulk
        parts = urgent.take() if urgent.bytes else []
        if allow_bulk and bulk.bytes and not urgent.bytes:
            # Sharing a record saves both nodes a system call.
            parts += bulk.take()
        return self._sealer.seal(b"".join(parts)) if parts else b""

    def ping(self) -> None:
        """Queue a ping."""
        self._urgent.add(frame_header(Kind.PING, _CONTROL, 0, 0), b"")

    def take_activity(self) -> int:
        """Return the activity flags for the time since the last call."""
        activity, self._activity = self._activity, 0
        return activity | (IN_USE if self._pending_count else 0)

    def _record_message(self, channel: int) -> None:
        if channel != Channel.RAFT:
            self._activity |= IN_USE

    def _add(self, kind: Kind, channel: int, frame_id: int, body: bytes) -> None:
        queue, size = self._queues[channel], len(body)
        if size > LINK_PART_BYTES:
            if size > LINK_BODY_BYTES_MAX:
                raise TooLarge(
                    f"a body of {size} bytes for a peer exceeds link_body_bytes_max "
                    f"{LINK_BODY_BYTES_MAX}"
                )
            view, at = memoryview(body), 0
            while size - at > LINK_PART_BYTES:
                part = view[at : at + LINK_PART_BYTES]
                queue.add(frame_header(Kind.PART, channel, frame_id, LINK_PART_BYTES), part)
                at += LINK_PART_BYTES
            queue.add(frame_header(kind, channel, frame_id, size - at), view[at:])
            return
        queue.add(HEAD.pack(size, channel, kind, 0, frame_id), body)

    def _on_response(self) -> None:
        if not self._pending_count:
            raise LinkBroken("received a response with no request pending")
        self.is_credited |= self._pending_count == LINK_REQUESTS_MAX
        self._pending_count -= 1

    def _control(self, frame: Frame) -> None:
        kind, channel, number, body = frame
        if kind == Kind.PART:
            self._parts.setdefault(channel, _Parts(number)).add(number, body)
        elif kind == Kind.CREDIT:
            self._credit[channel] += number
            self.is_credited = True
            if self._credit[channel] > _CREDIT_MAX:
                raise LinkBroken(
                    f"the peer granted excessive credit: {number} bytes on channel {channel}"
                )
        elif kind == Kind.PING:
            self._urgent.add(frame_header(Kind.PONG, _CONTROL, number, 0), b"")
        elif kind == Kind.PONG:
            self._activity |= PONG

    def _charge(self, channel: int, body: bytes) -> int:
        """Charge a received frame to the peer's flow-control credit; return its cost in bytes."""
        if self._charged[channel] >= CREDIT[channel]:
            raise LinkBroken(f"the peer sends on channel {channel} without credit")
        cost = HEAD.size + len(body)
        self._charged[channel] += cost
        return cost

    def _settle(self, channel: int, cost: int) -> None:
        """Release ``cost`` bytes of flow-control credit, returning them to the peer in batches."""
        settled = self._settled[channel] + cost
        if settled * _CREDIT_RETURN_DIVISOR >= CREDIT[channel]:
            self._urgent.add(frame_header(Kind.CREDIT, channel, settled, 0), b"")
            self._charged[channel] -= settled
            settled = 0
        self._settled[channel] = settled


class _Queue:
    """Outgoing frames, grouped into records."""

    def __init__(self) -> None:
        self.bytes = 0
        self._full: deque[tuple[_Buffers, int]] = deque()
        self._parts: _Buffers = []
        self._size = 0

    def add(self, head: bytes, body: bytes | memoryview) -> None:
        size = HEAD.size + len(body)
        if self._size + size > HEAD.size + LINK_PART_BYTES:
            self._full.append((self._parts, self._size))
            self._parts, self._size = [], 0
        self._parts += (head, body)
        self._size += size
        self.bytes += size

    def take(self) -> _Buffers:
        if self._full:
            parts, size = self._full.popleft()
        else:
            parts, size = self._parts, self._size
            self._parts, self._size = [], 0
        self.bytes -= size
        return parts


class _Parts:
    """Reassembles a body from ``PART`` frames."""

    def __init__(self, frame_id: int) -> None:
        self._id = frame_id
        self._parts: list[bytes] = []
        self._size = 0

    def add(self, frame_id: int, part: bytes) -> None:
        self._size += len(part)
        if frame_id != self._id or not part or self._size > LINK_BODY_BYTES_MAX:
            raise LinkBroken(
                f"invalid body fragment: wrong id, empty, or above link_body_bytes_max "
                f"{LINK_BODY_BYTES_MAX}"
            )
        self._parts.append(part)

    def finish(self, last: Frame) -> Frame:
        self.add(last.id, last.body)
        return last._replace(body=b"".join(self._parts))
