"""One link without its socket: frames with credit in, sealed records out, and the way back.

In: bytes of the peer, what the host sends, and its looks at the link. Out: frames that were sent to
us, and records. Invariants: no clock, socket or randomness here; what waits is bounded by the credit
that the peer granted; a channel never waits for the credit of another, replies and acks for none;
after LinkBroken nothing more is given. Source: docs/design/links.md.
"""

from collections import deque
from typing import Final

from sprawl.cluster.links.channels import CHANNELS_END, CREDIT, URGENT
from sprawl.cluster.links.frames import HEAD, Frame, Kind, frame_head, frames_of
from sprawl.cluster.links.handshake import Keys
from sprawl.cluster.links.seal import Opener, Sealer
from sprawl.errors import LinkBroken, TooLarge
from sprawl.limits import (
    LINK_BODY_BYTES_MAX,
    LINK_DOUBTED_LOOKS_MAX,
    LINK_PART_BYTES,
    LINK_REQUESTS_MAX,
    LINK_SILENT_LOOKS_MAX,
)

_RETURNED_SHARE: Final = 4
"""Credit is given back when one part in so many of it was used."""

_CREDIT_MAX: Final = 1 << 40
"""What no sum of grants of a sound peer reaches."""

_CONTROL: Final = 1
"""The channel that pings name; they belong to none."""


class Link:
    """The state of one connection after its handshake.

    ``unsent_bytes`` is what waits here for ``take``; ``is_credited`` is set when something that was
    refused may go, and reset by the host. The peer knows no channel above ``channel_max``.
    """

    def __init__(self, keys: Keys, channel_max: int = CHANNELS_END - 1) -> None:
        self._sealer: Final = Sealer(keys.sealing)
        self._opener: Final = Opener(keys.opening)
        self._urgent: Final = _Queue()
        self._bulk: Final = _Queue()
        self._queues: Final = [
            self._urgent if c in URGENT else self._bulk for c in range(CHANNELS_END)
        ]
        # Bytes that we may send; bytes of the peer that are not dealt with or not given back; and of
        # these the part that is dealt with.
        self._credit: Final = [0] * CHANNELS_END
        self._charged: Final = [0] * CHANNELS_END
        self._settled: Final = [0] * CHANNELS_END
        self._parts: Final[dict[int, _Parts]] = {}
        self._requests: Final[dict[int, tuple[int, int]]] = {}
        self._request_id = 0
        # Requests of ours that the peer has not answered, whether somebody still waits or not.
        self._asked_count = 0
        self.is_credited = False
        self._is_heard = True
        self._is_doubted = False
        self._silent_looks = self._unanswered_looks = 0
        for channel, granted in CREDIT.items():
            if channel <= channel_max:
                self._urgent.add(frame_head(Kind.CREDIT, channel, granted, 0), b"")

    @property
    def unsent_bytes(self) -> int:
        """Bytes that wait here."""
        return self._urgent.bytes + self._bulk.bytes

    @property
    def unanswered_looks(self) -> int:
        """Looks since the peer has shown that it hears this node: what it sends by itself comes for seconds after it has ceased to."""
        return self._unanswered_looks

    def credit(self, channel: int) -> int:
        """Bytes that may be sent on the channel now; a last body may overdraw them."""
        return self._credit[channel]

    def send(self, channel: int, body: bytes) -> bool:
        """Sends a message unless the channel has no credit."""
        if self._credit[channel] <= 0:
            return False
        self._add(Kind.MESSAGE, channel, 0, body)
        self._credit[channel] -= HEAD.size + len(body)
        return True

    def request(self, channel: int, body: bytes) -> int:
        """Sends a request and gives its id, 0 without credit or with too many unanswered."""
        if self._credit[channel] <= 0 or self._asked_count >= LINK_REQUESTS_MAX:
            return 0
        self._add(Kind.REQUEST, channel, self._request_id + 1, body)
        self._credit[channel] -= HEAD.size + len(body)
        self._request_id += 1
        self._asked_count += 1
        return self._request_id

    def reply(self, request_id: int, body: bytes, kind: Kind = Kind.REPLY) -> None:
        """Answers a request of the peer, once; after TooLarge it is still open."""
        channel, cost = self._requests[request_id]
        self._add(kind, channel, request_id, body)
        del self._requests[request_id]
        self._settle(channel, cost)

    def receive(self, data: bytes) -> list[Frame]:
        """Messages, requests, replies and failures that are whole now.

        Messages are taken to be dealt with when the next record is taken. Raises LinkBroken; the
        connection is over then.
        """
        self._is_heard = True
        found = []
        for record in self._opener.open(data):
            for frame in frames_of(record):
                kind, channel, frame_id, _ = frame
                if kind >= Kind.PART:
                    self._control(frame)
                    continue
                if self._parts and channel in self._parts:
                    frame = self._parts.pop(channel).whole(frame)  # noqa: PLW2901 # it was a part
                if kind == Kind.REQUEST:
                    cost = self._charge(channel, frame.body)
                    if frame_id in self._requests or len(self._requests) >= LINK_REQUESTS_MAX:
                        raise LinkBroken(
                            f"request {frame_id} is open or one above link_requests_max "
                            f"{LINK_REQUESTS_MAX}"
                        )
                    self._requests[frame_id] = channel, cost
                elif kind == Kind.MESSAGE:
                    self._settle(channel, self._charge(channel, frame.body))
                else:
                    self._answered()
                found.append(frame)
        return found

    def take(self, *, is_room: bool = True) -> bytes:
        """The next record to write, empty for none; without room only what is urgent."""
        queue = self._urgent if self._urgent.bytes or not is_room else self._bulk
        return self._sealer.seal(queue.take()) if queue.bytes else b""

    def look(self, *, in_doubt: bool) -> bool:
        """Whether the peer still lives, asked in equal pauses; asks it for a sign each time.

        ``in_doubt`` it has less time to give one.
        """
        self._unanswered_looks += 1
        self._urgent.add(frame_head(Kind.PING, _CONTROL, 0, 0), b"")
        if self._is_heard:
            self._is_heard = self._is_doubted = False
            self._silent_looks = 0
            return True
        self._silent_looks += 1
        in_doubt |= self._is_doubted
        return self._silent_looks < (LINK_DOUBTED_LOOKS_MAX if in_doubt else LINK_SILENT_LOOKS_MAX)

    def doubt(self) -> None:
        """There is reason to think that the peer is gone: it has less time to show that it is not."""
        if self._is_doubted:
            # However often somebody else wants its place: one sign of life is enough.
            return
        self._is_heard, self._is_doubted = False, True
        self._urgent.add(frame_head(Kind.PING, _CONTROL, 0, 0), b"")

    def _add(self, kind: Kind, channel: int, frame_id: int, body: bytes) -> None:
        queue, size = self._queues[channel], len(body)
        if size > LINK_PART_BYTES:
            if size > LINK_BODY_BYTES_MAX:
                raise TooLarge(
                    f"a body of {size} bytes for another node, link_body_bytes_max is "
                    f"{LINK_BODY_BYTES_MAX}"
                )
            view, at = memoryview(body), 0
            while size - at > LINK_PART_BYTES:
                part = view[at : at + LINK_PART_BYTES]
                queue.add(frame_head(Kind.PART, channel, frame_id, LINK_PART_BYTES), part)
                at += LINK_PART_BYTES
            queue.add(frame_head(kind, channel, frame_id, size - at), view[at:])
            return
        queue.add(HEAD.pack(size, channel, kind, 0, frame_id), body)

    def _answered(self) -> None:
        if not self._asked_count:
            raise LinkBroken("an answer to nothing that was asked")
        self.is_credited |= self._asked_count == LINK_REQUESTS_MAX
        self._asked_count -= 1

    def _control(self, frame: Frame) -> None:
        kind, channel, number, body = frame
        if kind == Kind.PART:
            self._parts.setdefault(channel, _Parts(number)).add(number, body)
        elif kind == Kind.CREDIT:
            self._credit[channel] += number
            self.is_credited = True
            if self._credit[channel] > _CREDIT_MAX:
                raise LinkBroken(f"the peer grants {number} bytes on channel {channel}")
        elif kind == Kind.PING:
            self._urgent.add(frame_head(Kind.PONG, _CONTROL, number, 0), b"")
        elif kind == Kind.PONG:
            self._unanswered_looks = 0

    def _charge(self, channel: int, body: bytes) -> int:
        if self._charged[channel] >= CREDIT[channel]:
            raise LinkBroken(f"the peer sends on channel {channel} without credit")
        cost = HEAD.size + len(body)
        self._charged[channel] += cost
        return cost

    def _settle(self, channel: int, cost: int) -> None:
        settled = self._settled[channel] + cost
        if settled * _RETURNED_SHARE >= CREDIT[channel]:
            self._urgent.add(frame_head(Kind.CREDIT, channel, settled, 0), b"")
            self._charged[channel] -= settled
            settled = 0
        self._settled[channel] = settled


class _Queue:
    """Frames that wait, already put together as records."""

    def __init__(self) -> None:
        self.bytes = 0
        self._full: deque[tuple[list[bytes | memoryview], int]] = deque()
        self._pieces: list[bytes | memoryview] = []
        self._size = 0

    def add(self, head: bytes, body: bytes | memoryview) -> None:
        size = HEAD.size + len(body)
        if self._size + size > HEAD.size + LINK_PART_BYTES:
            self._full.append((self._pieces, self._size))
            self._pieces, self._size = [], 0
        self._pieces += (head, body)
        self._size += size
        self.bytes += size

    def take(self) -> bytes:
        if self._full:
            pieces, size = self._full.popleft()
        else:
            pieces, size = self._pieces, self._size
            self._pieces, self._size = [], 0
        self.bytes -= size
        return b"".join(pieces)


class _Parts:
    """The beginning of a body whose end has not come."""

    def __init__(self, frame_id: int) -> None:
        self._id = frame_id
        self._pieces: list[bytes] = []
        self._size = 0

    def add(self, frame_id: int, piece: bytes) -> None:
        self._size += len(piece)
        if frame_id != self._id or not piece or self._size > LINK_BODY_BYTES_MAX:
            raise LinkBroken(
                f"a part of another body, an empty one, or one above link_body_bytes_max "
                f"{LINK_BODY_BYTES_MAX}"
            )
        self._pieces.append(piece)

    def whole(self, last: Frame) -> Frame:
        self.add(last.id, last.body)
        return last._replace(body=b"".join(self._pieces))
