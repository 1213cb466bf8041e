"""The wire format of the handshake: hello messages and rejection reasons.

Every length is validated before use. Later versions may only append fields to a hello.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.errors import LinkBroken
from sprawl.limits import HOST_BYTES_MAX, LINK_GREETING_BYTES_MAX, NODE_ID_BYTES_MAX
from sprawl.rpc.channels import CHANNELS_END

VERSION_MIN: Final = 4
VERSION_MAX: Final = 4
NONCE_BYTES: Final = 32
PUBLIC_BYTES: Final = 32
CLUSTER_ID_BYTES_MAX: Final = 64

MAGIC: Final = b"SPRL"
HEAD: Final = struct.Struct("<4sBBH")
_FIXED_FIELDS_LAYOUT: Final = struct.Struct(f"<BBBBQ{NONCE_BYTES}s{PUBLIC_BYTES}sH")


class Greeting(IntEnum):
    """The type of a handshake message."""

    DIAL = 1
    ACCEPT = 2
    PROOF = 3
    REFUSAL = 4


class Rejection(IntEnum):
    """Why a connection is rejected. The numbers are part of the wire protocol."""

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
    Rejection.NO_SECRET: "without a cluster secret only nodes of one host form a cluster: set "
    "SPRAWL_CLUSTER_SECRET to the same value on every node",
    Rejection.WRONG_SECRET: "the two nodes have different cluster secrets: SPRAWL_CLUSTER_SECRET must "
    "be the same on every node",
    Rejection.NO_COMMON_VERSION: "the two nodes have no version of the link protocol in common: "
    "stop all nodes, upgrade the older ones, then start them all",
    Rejection.WRONG_CLUSTER: "the two nodes belong to different clusters",
    Rejection.NO_CLUSTER_YET: "one of the two nodes is still starting and has no cluster yet",
    Rejection.SELF: "the node connected to its own address",
    Rejection.ID_IN_USE: "another node with the same node id is running: each needs its own "
    "-nodeId and data directory (not a copy); or its previous process has not timed out yet",
    Rejection.REMOVED: "the node was removed from the cluster",
    Rejection.DUPLICATE: "the other node is already connecting",
    Rejection.WRONG_NODE: "a different node is listening at the address",
    Rejection.FULL: "the node has as many links as members_count_max allows",
}
"""The error text that both sides log. It never includes peer-supplied data."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A node's id, boot counter, advertised address and cluster id (empty until it has joined)."""

    node_id: str
    boot: int
    address: tuple[str, int]
    cluster_id: str = ""


@dataclass(frozen=True, slots=True)
class Hello:
    """One side's identity, key material and capabilities.

    ``is_one_shot`` marks a connection for a single join request. ``channel_max`` is the highest
    channel that the sender knows; a frame on a higher one would close the link. ``base_level`` is
    the feature level that the sender's code assumes, or 0 from version 0.6.0 and earlier.
    """

    identity: Identity
    nonce: bytes
    public_key: bytes
    is_one_shot: bool = False
    versions: tuple[int, int] = (VERSION_MIN, VERSION_MAX)
    channel_max: int = CHANNELS_END - 1
    base_level: int = BASE_FEATURE_LEVEL

    def encode(self) -> bytes:
        """Encode the hello, without the message header and the HMAC tag."""
        identity = self.identity
        head = *self.versions, self.is_one_shot, self.channel_max, identity.boot
        fixed = _FIXED_FIELDS_LAYOUT.pack(*head, self.nonce, self.public_key, identity.address[1])
        texts = map(_encode_text, (identity.cluster_id, identity.node_id, identity.address[0]))
        return b"".join((fixed, *texts, bytes((self.base_level,))))

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        """Decode a hello. Raises LinkBroken if it is malformed."""
        if len(data) < _FIXED_FIELDS_LAYOUT.size:
            raise LinkBroken(f"a hello of {len(data)} bytes is too short")
        version_min, version_max, is_one_shot, channel_max, boot, nonce, public_key, port = (
            _FIXED_FIELDS_LAYOUT.unpack_from(data)
        )
        cluster_id, at = _text_at(data, _FIXED_FIELDS_LAYOUT.size, CLUSTER_ID_BYTES_MAX)
        node_id, at = _text_at(data, at, NODE_ID_BYTES_MAX)
        host, at = _text_at(data, at, HOST_BYTES_MAX)
        if not node_id or version_min > version_max:
            raise LinkBroken("invalid hello: empty node id or reversed version range")
        identity = Identity(node_id, boot, (host, port), cluster_id)
        versions, base_level = (version_min, version_max), data[at] if at < len(data) else 0
        return cls(
            identity, nonce, public_key, bool(is_one_shot), versions, channel_max, base_level
        )


def greeting(kind: Greeting, *parts: bytes) -> bytes:
    """Encode a handshake message with its header."""
    size = sum(map(len, parts))
    assert size <= LINK_GREETING_BYTES_MAX, "all hello fields are bounded"
    return b"".join((HEAD.pack(MAGIC, kind, 0, size), *parts))


def encode_rejection(reason: Rejection) -> bytes:
    """Encode the handshake message that rejects a peer."""
    return greeting(Greeting.REFUSAL, bytes((reason,)))


def common_version(one: tuple[int, int], other: tuple[int, int]) -> int:
    """Return the highest version in both inclusive ranges, or 0 if they do not overlap."""
    newest = min(one[1], other[1])
    return newest if newest >= max(one[0], other[0]) else 0


def _encode_text(text: str) -> bytes:
    data = text.encode()
    return bytes((len(data),)) + data


def _text_at(data: bytes, at: int, bytes_max: int) -> tuple[str, int]:
    size = data[at] if at < len(data) else -1
    end = at + 1 + size
    if not 0 <= size <= bytes_max or end > len(data):
        raise LinkBroken("invalid hello: a string is too long or truncated")
    try:
        text = data[at + 1 : end].decode()
    except UnicodeDecodeError as error:
        raise LinkBroken("invalid hello: a string is not UTF-8") from error
    if not text.isprintable():
        raise LinkBroken("invalid hello: a string has unprintable characters")
    return text, end
