"""What two nodes tell each other before anything else: bytes of the hello, and reasons to refuse.

In: an identity. Out: bytes, and ``Hello`` from bytes. Invariants: every length is checked before
what it measures is read; a hello of a later version has the same members in the same places and
more behind them. Source: docs/design/links.md.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from sprawl.cluster.links.channels import CHANNELS_END
from sprawl.errors import LinkBroken
from sprawl.limits import HOST_BYTES_MAX, LINK_GREETING_BYTES_MAX, NODE_ID_BYTES_MAX

VERSION_MIN: Final = 1
VERSION_MAX: Final = 3
VERSION_SLOTS: Final = 2
"""From this one on a node can serve subscriptions in their slots; the bytes are the same."""
VERSION_PARTS: Final = 3
"""The same of subscriptions in parts."""
NONCE_BYTES: Final = 32
PUBLIC_BYTES: Final = 32
CLUSTER_ID_BYTES_MAX: Final = 64
# Of versions that did not say it.
_FIRST_CHANNEL_MAX: Final = 7

MAGIC: Final = b"SPRL"
HEAD: Final = struct.Struct("<4sBBH")
_FIXED: Final = struct.Struct(f"<BBBBQ{NONCE_BYTES}s{PUBLIC_BYTES}sH")


class Greeting(IntEnum):
    """The messages that come before the first sealed record."""

    DIAL = 1
    ACCEPT = 2
    PROOF = 3
    REFUSAL = 4


class Refusal(IntEnum):
    """Why a node does not let another in; the numbers are on the wire."""

    NO_SECRET = 1
    WRONG_SECRET = 2
    NO_COMMON_VERSION = 3
    WRONG_CLUSTER = 4
    SELF = 5
    ID_IN_USE = 6
    REMOVED = 7
    DUPLICATE = 8
    WRONG_NODE = 9
    FULL = 10
    NO_CLUSTER_YET = 11


REASONS: Final = {
    Refusal.NO_SECRET: "without a cluster secret only nodes of one host form a cluster: set "
    "SPRAWL_CLUSTER_SECRET to the same value on every node",
    Refusal.WRONG_SECRET: "the two nodes have different cluster secrets: SPRAWL_CLUSTER_SECRET must "
    "be the same on every node",
    Refusal.NO_COMMON_VERSION: "the two nodes have no version of the link protocol in common: "
    "upgrade the older one",
    Refusal.WRONG_CLUSTER: "the two nodes belong to different clusters",
    Refusal.NO_CLUSTER_YET: "one of the two nodes is only starting, and in no cluster yet",
    Refusal.SELF: "the address is that of the node itself",
    Refusal.ID_IN_USE: "another node with the same node id is there: each needs its own -nodeId and data directory, no "
    "copy; or its old process is still being given up",
    Refusal.REMOVED: "the node was removed from the cluster",
    Refusal.DUPLICATE: "the other node is already connecting",
    Refusal.WRONG_NODE: "another node than expected answers at the address",
    Refusal.FULL: "the node has as many links as members_count_max allows",
}
"""What is told of each, on both sides; nothing that a peer wrote is in it."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a node is: its id, the number of its start, where others reach it, and its cluster.

    ``cluster_id`` is empty while the node joins one.
    """

    node_id: str
    boot: int
    address: tuple[str, int]
    cluster_id: str = ""


@dataclass(frozen=True, slots=True)
class Hello:
    """One side's part of a handshake; ``is_ask``: one question is asked, no link is wanted.

    A frame of a channel above ``channel_max`` would end the link.
    """

    identity: Identity
    nonce: bytes
    public_key: bytes
    is_ask: bool = False
    versions: tuple[int, int] = (VERSION_MIN, VERSION_MAX)
    channel_max: int = CHANNELS_END - 1

    def encode(self) -> bytes:
        """The bytes of the hello, without head and tag."""
        who = self.identity
        head = *self.versions, self.is_ask, self.channel_max, who.boot
        fixed = _FIXED.pack(*head, self.nonce, self.public_key, who.address[1])
        return fixed + b"".join(map(_text, (who.cluster_id, who.node_id, who.address[0])))

    @classmethod
    def decode(cls, data: bytes) -> "Hello":
        """The hello of ``data``; LinkBroken for anything else."""
        if len(data) < _FIXED.size:
            raise LinkBroken(f"a hello of {len(data)} bytes is too short")
        low, high, is_ask, channel_max, boot, nonce, public_key, port = _FIXED.unpack_from(data)
        cluster_id, at = _text_at(data, _FIXED.size, CLUSTER_ID_BYTES_MAX)
        node_id, at = _text_at(data, at, NODE_ID_BYTES_MAX)
        host, at = _text_at(data, at, HOST_BYTES_MAX)
        if not node_id or low > high:
            raise LinkBroken("a hello without a node id or with its versions reversed")
        identity = Identity(node_id, boot, (host, port), cluster_id)
        known = channel_max or _FIRST_CHANNEL_MAX
        return cls(identity, nonce, public_key, bool(is_ask), (low, high), known)


def greeting(kind: Greeting, *parts: bytes) -> bytes:
    """A message of the handshake with its head."""
    size = sum(map(len, parts))
    assert size <= LINK_GREETING_BYTES_MAX, "what a node says of itself has bounds"
    return b"".join((HEAD.pack(MAGIC, kind, 0, size), *parts))


def refusal(reason: Refusal) -> bytes:
    """The message that tells a peer why it is not let in."""
    return greeting(Greeting.REFUSAL, bytes((reason,)))


def common_version(one: tuple[int, int], other: tuple[int, int]) -> int:
    """The newest version that both sides speak, 0 for none."""
    newest = min(one[1], other[1])
    return newest if newest >= max(one[0], other[0]) else 0


def _text(text: str) -> bytes:
    data = text.encode()
    return bytes((len(data),)) + data


def _text_at(data: bytes, at: int, bytes_max: int) -> tuple[str, int]:
    size = data[at] if at < len(data) else -1
    end = at + 1 + size
    if not 0 <= size <= bytes_max or end > len(data):
        raise LinkBroken("a text of a hello is longer than it may be, or cut")
    try:
        text = data[at + 1 : end].decode()
    except UnicodeDecodeError as error:
        raise LinkBroken("a text of a hello is not UTF-8") from error
    if not text.isprintable():
        raise LinkBroken("a text of a hello has characters that do not print")
    return text, end
