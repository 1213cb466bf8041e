"""What one datagram says, and its bytes before they are sealed.

In: messages and updates, or bytes that a key of the cluster opened. Out: the other of both. Invariants:
``decoded`` gives None for whatever is no body of ours and never raises; what it gives is within all
bounds. Source: docs/design/gossip.md.
"""

from functools import lru_cache
from ipaddress import ip_address
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from sprawl.cluster.gossip.member import Address, Incarnation, Member, NodeId
from sprawl.limits import GOSSIP_ACCUSERS_MAX, GOSSIP_DATAGRAM_BYTES_MAX, GOSSIP_REPORT_BYTES_MAX

SEAL_BYTES: Final = 47
"""What sealing adds to a body, beside the sender's id."""

_STATE_VERSION: Final = 1
_CLUSTER_ID_LENGTH_MAX: Final = 64
# The head of an array with more than 15 members, in place of that of an empty one.
_ARRAY_BYTES: Final = 2

Number = Annotated[int, Meta(ge=0, lt=1 << 62)]
After = Annotated[str, Meta(max_length=128)]


class Ping(Struct, frozen=True, array_like=True, tag=0):
    """Asks ``target`` whether it is there; ``incarnation`` is the one that the sender knows."""

    number: Number
    target: NodeId
    incarnation: Incarnation


class Ack(Struct, frozen=True, array_like=True, tag=1):
    """The target of ``number`` is there."""

    number: Number


class Nack(Struct, frozen=True, array_like=True, tag=2):
    """A helper is there; it has heard nothing of the target of ``number`` yet."""

    number: Number


class Reach(Struct, frozen=True, array_like=True, tag=3):
    """Ping ``target`` for the sender."""

    number: Number
    target: NodeId
    incarnation: Incarnation
    address: Address


class Report(Struct, frozen=True, array_like=True):
    """What a member says of itself for the moment; ``number`` counts its reports within one boot."""

    node_id: NodeId
    boot_counter: Annotated[int, Meta(ge=0)]
    number: Number
    body: Annotated[bytes, Meta(max_length=GOSSIP_REPORT_BYTES_MAX)]

    @property
    def rank(self) -> tuple[int, int]:
        """The report with the higher one is the newer one."""
        return self.boot_counter, self.number


class News(Struct, frozen=True, array_like=True, tag=4):
    """Asks for nothing: updates, and a report, which earlier versions pass over."""

    report: Report | None = None


class Ask(Struct, frozen=True, array_like=True, tag=5):
    """Asks who is there, of those with ids above ``after``."""

    after: After


class Tell(Struct, frozen=True, array_like=True, tag=6):
    """The updates are all members with ids up to ``until``; empty: all there are."""

    until: After


Message: TypeAlias = Ping | Ack | Nack | Reach | News | Ask | Tell


class Update(Struct, frozen=True, array_like=True):
    """A member, and who suspects it."""

    member: Member
    accusers: Annotated[tuple[NodeId, ...], Meta(max_length=GOSSIP_ACCUSERS_MAX)] = ()


class Datagram(Struct, frozen=True):
    """All that one datagram says; ``cluster_id`` is empty while the sender has none."""

    sender: str
    cluster_id: str
    message: Message
    updates: tuple[Update, ...] = ()


_Body: TypeAlias = tuple[
    Annotated[str, Meta(max_length=_CLUSTER_ID_LENGTH_MAX)], Message, tuple[Update, ...]
]
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(_Body)


def encoded(datagram: Datagram) -> bytes:
    """The body of a datagram."""
    return _encoder.encode((datagram.cluster_id, datagram.message, datagram.updates))


def decoded(sender: str, body: bytes) -> Datagram | None:
    """What ``body`` says; None when it is no body of this version."""
    try:
        cluster_id, message, updates = _decoder.decode(body)
    # Text that is not UTF-8 is no error of msgspec's own.
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    named = [update.member.address for update in updates]
    if isinstance(message, Reach):
        named.append(message.address)
    if not all(is_host(host) for host, _ in named):
        return None
    return Datagram(sender, cluster_id, message, updates)


def encoded_state(cluster_id: str, updates: tuple[Update, ...]) -> bytes:
    """A whole state, for an exchange over a link."""
    return bytes([_STATE_VERSION]) + _encoder.encode((cluster_id, News(), updates))


def decoded_state(sender: str, body: bytes) -> Datagram | None:
    """The whole state that ``sender`` sent over a link; None when it is none of this version."""
    return decoded(sender, body[1:]) if body[:1] == bytes([_STATE_VERSION]) else None


def size_of(update: Update) -> int:
    """Bytes that it takes in a body."""
    return len(_encoder.encode(update))


def room_beside(message: Message, sender: str, cluster_id: str) -> int:
    """Bytes for updates in a datagram with ``message``."""
    bare = len(_encoder.encode((cluster_id, message, ()))) + _ARRAY_BYTES
    return GOSSIP_DATAGRAM_BYTES_MAX - SEAL_BYTES - len(sender) - bare


@lru_cache(maxsize=4_096)
def is_host(text: str) -> bool:
    """Whether it is the IP address of one host."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_multicast)
