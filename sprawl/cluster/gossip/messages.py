"""Gossip messages and their plaintext msgpack encoding.

Decoding never raises: it returns None for invalid input, and enforces all size limits.
"""

from functools import lru_cache
from ipaddress import ip_address
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from sprawl.cluster.gossip.member import Address, Incarnation, Member, NodeId
from sprawl.limits import GOSSIP_ACCUSERS_MAX, GOSSIP_DATAGRAM_BYTES_MAX

SEAL_BYTES: Final = 47
"""The header and encryption overhead of a datagram, excluding the sender's id."""

_STATE_VERSION: Final = 1
_CLUSTER_ID_LENGTH_MAX: Final = 64
# The extra header bytes of a msgpack array with more than 15 elements.
_ARRAY_BYTES: Final = 2

Number = Annotated[int, Meta(ge=0, lt=1 << 62)]
After = Annotated[str, Meta(max_length=128)]


class Ping(Struct, frozen=True, array_like=True, tag=0):
    """Probes ``target``. ``incarnation`` is the target's incarnation as the sender knows it."""

    number: Number
    target: NodeId
    incarnation: Incarnation


class Ack(Struct, frozen=True, array_like=True, tag=1):
    """Confirms that the target of probe ``number`` is alive."""

    number: Number


class Nack(Struct, frozen=True, array_like=True, tag=2):
    """Reports that an intermediary has had no ack yet from the target of probe ``number``."""

    number: Number


class IndirectPing(Struct, frozen=True, array_like=True, tag=3):
    """Asks the receiver to probe ``target`` on the sender's behalf (SWIM's ping-req)."""

    number: Number
    target: NodeId
    incarnation: Incarnation
    address: Address


class Broadcast(Struct, frozen=True, array_like=True, tag=4):
    """Carries updates, and needs no response."""


class PageRequest(Struct, frozen=True, array_like=True, tag=5):
    """Requests a page of the member list, with the ids greater than ``after``."""

    after: After


class Page(Struct, frozen=True, array_like=True, tag=6):
    """Marks the datagram's updates as a page of members up to id ``until`` (empty: last page)."""

    until: After


type Message = Ping | Ack | Nack | IndirectPing | Broadcast | PageRequest | Page


class Update(Struct, frozen=True, array_like=True):
    """A member record, with the nodes that suspect that member."""

    member: Member
    accusers: Annotated[tuple[NodeId, ...], Meta(max_length=GOSSIP_ACCUSERS_MAX)] = ()


class Datagram(Struct, frozen=True):
    """A message with piggybacked updates. ``cluster_id`` is empty until the sender has one."""

    sender: str
    cluster_id: str
    message: Message
    updates: tuple[Update, ...] = ()


class _Body(Struct, frozen=True, array_like=True):
    cluster_id: Annotated[str, Meta(max_length=_CLUSTER_ID_LENGTH_MAX)]
    message: Message
    updates: tuple[Update, ...]


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(_Body)


def encoded(datagram: Datagram) -> bytes:
    """Return the plaintext body of a datagram."""
    return _encoder.encode((datagram.cluster_id, datagram.message, datagram.updates))


def decoded(sender: str, body: bytes) -> Datagram | None:
    """Decode a plaintext body. Return None if it is invalid."""
    try:
        cluster_id, message, updates = msgspec.structs.astuple(_decoder.decode(body))
    # msgspec raises a plain UnicodeDecodeError for invalid UTF-8.
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    named = [update.member.address for update in updates]
    if isinstance(message, IndirectPing):
        named.append(message.address)
    if not all(is_host(host) for host, _ in named):
        return None
    return Datagram(sender, cluster_id, message, updates)


def encoded_state(cluster_id: str, updates: tuple[Update, ...]) -> bytes:
    """Encode the full member list for an exchange over a link."""
    return bytes([_STATE_VERSION]) + _encoder.encode((cluster_id, Broadcast(), updates))


def decoded_state(sender: str, body: bytes) -> Datagram | None:
    """Decode a full member list. Return None if it is invalid or has another version."""
    return decoded(sender, body[1:]) if body[:1] == bytes([_STATE_VERSION]) else None


def size_of(update: Update) -> int:
    """Return the encoded size of an update in bytes."""
    return len(_encoder.encode(update))


def update_capacity(message: Message, sender: str, cluster_id: str) -> int:
    """Return the bytes left for piggybacked member updates in a datagram with ``message``."""
    bare = len(_encoder.encode((cluster_id, message, ()))) + _ARRAY_BYTES
    return GOSSIP_DATAGRAM_BYTES_MAX - SEAL_BYTES - len(sender) - bare


@lru_cache(maxsize=4_096)
def is_host(text: str) -> bool:
    """Return True if ``text`` is an IP address that is neither unspecified nor multicast."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_multicast)
