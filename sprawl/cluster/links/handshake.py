"""Who is at the other end: both prove that they hold a secret of the cluster, and agree on keys.

In: identities, nonces and private keys that the host drew, bytes of the peer. Out: bytes for it, its
``Hello``, and ``Keys``. Invariants: no clock, socket or randomness here; each tag names its role and
covers all that was said before, so nothing recorded or sent back proves anything; nobody who has no
secret learns more than that it is wrong. Source: docs/design/links.md; RFC 7748, RFC 5869.
"""

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Struct

from sprawl.cluster.links.hello import (
    HEAD,
    MAGIC,
    REASONS,
    Greeting,
    Hello,
    Identity,
    Refusal,
    common_version,
    greeting,
)
from sprawl.errors import LinkBroken, LinkRefused
from sprawl.limits import LINK_GREETING_BYTES_MAX

PURPOSE: Final = b"link"
"""What the key ring derives the keys of the tags for."""

# The first byte of a TLS handshake, and of an alert (RFC 8446).
_TLS: Final = (b"\x16", b"\x15")
TAG_BYTES: Final = 32
PRIVATE_BYTES: Final = 32


class Keys(Struct, frozen=True):
    """Keys of the sealed records, one for each direction."""

    sealing: bytes
    opening: bytes


class Draw(Struct, frozen=True):
    """What a host draws at random for one handshake."""

    nonce: bytes
    private_key: bytes


def refused(reason: Refusal, who: str = "") -> LinkRefused:
    """The error for a reason; ``members["reason"]`` names it in lower case. ``who`` is for our own log."""
    return LinkRefused(who + REASONS[reason], members={"reason": reason.name.lower()})


def take_greeting(received: bytearray) -> tuple[Greeting, bytes] | None:
    """Removes the first whole message of a handshake; None while it is not whole.

    Raises LinkBroken for what is none.
    """
    if bytes(received[:1]) in _TLS:
        raise LinkBroken(
            "one of the two nodes speaks TLS: both need SPRAWL_CLUSTER_TLS_DIR, or none"
        )
    if not MAGIC.startswith(received[: len(MAGIC)]):
        raise LinkBroken("the peer does not speak the protocol of links")
    if len(received) < HEAD.size:
        return None
    _, kind, _, size = HEAD.unpack_from(received)
    if size > LINK_GREETING_BYTES_MAX or kind not in Greeting.__members__.values():
        raise LinkBroken(f"no message of a handshake has kind {kind} and {size} bytes")
    if len(received) < HEAD.size + size:
        return None
    body = bytes(received[HEAD.size : HEAD.size + size])
    del received[: HEAD.size + size]
    return Greeting(kind), body


def told(body: bytes) -> LinkRefused:
    """The error for the body of a peer's REFUSAL."""
    if len(body) != 1 or body[0] not in Refusal.__members__.values():
        raise LinkBroken("the peer refuses for a reason that this version does not know")
    return refused(Refusal(body[0]))


class Dialer:
    """The side that opened the connection."""

    def __init__(
        self, identity: Identity, keys: Sequence[bytes], draw: Draw, *, is_ask: bool = False
    ) -> None:
        self._key: Final = keys[0]
        self._private: Final = X25519PrivateKey.from_private_bytes(draw.private_key)
        self._hello: Final = Hello(identity, draw.nonce, _public(self._private), is_ask)
        body = self._hello.encode()
        self._body: Final = body + _tag(self._key, Greeting.DIAL, body)

    def dial(self) -> bytes:
        """The first message."""
        return greeting(Greeting.DIAL, self._body)

    def accepted(self, body: bytes) -> tuple[Hello, Keys, bytes]:
        """The peer behind the body of its ACCEPT, the keys, and the message that proves us."""
        said, tag = body[:-TAG_BYTES], body[-TAG_BYTES:]
        before = _digest(self._body)
        if not hmac.compare_digest(_tag(self._key, Greeting.ACCEPT, before + said), tag):
            raise refused(Refusal.WRONG_SECRET)
        peer = Hello.decode(said)
        if not common_version(self._hello.versions, peer.versions):
            raise refused(Refusal.NO_COMMON_VERSION)
        transcript = _digest(self._body + body)
        ours, theirs = _session(
            self._key, self._private, peer, self._hello.nonce + peer.nonce, transcript
        )
        proof = greeting(Greeting.PROOF, _tag(self._key, Greeting.PROOF, transcript))
        return peer, Keys(ours, theirs), proof


class Acceptor:
    """The side that was called; raises for a peer that holds none of the secrets."""

    def __init__(self, keys: Sequence[bytes], body: bytes) -> None:
        said, tag = body[:-TAG_BYTES], body[-TAG_BYTES:]
        # The key that the peer seals with, wherever it stands in our ring, serves both sides.
        found = [k for k in keys if hmac.compare_digest(_tag(k, Greeting.DIAL, said), tag)]
        if not found:
            raise refused(Refusal.WRONG_SECRET)
        self.peer: Final = Hello.decode(said)
        self._key: Final = found[0]
        self._heard: Final = body
        self._transcript = b""
        self._keys: Keys | None = None

    def accept(self, identity: Identity, draw: Draw) -> bytes:
        """The answer, after which only ``proved`` is left; raises without a common version."""
        private = X25519PrivateKey.from_private_bytes(draw.private_key)
        hello = Hello(identity, draw.nonce, _public(private), self.peer.is_ask)
        if not common_version(hello.versions, self.peer.versions):
            raise refused(Refusal.NO_COMMON_VERSION)
        said = hello.encode()
        body = said + _tag(self._key, Greeting.ACCEPT, _digest(self._heard) + said)
        self._transcript = _digest(self._heard + body)
        nonces = self.peer.nonce + hello.nonce
        theirs, ours = _session(self._key, private, self.peer, nonces, self._transcript)
        self._keys = Keys(ours, theirs)
        return greeting(Greeting.ACCEPT, body)

    def proved(self, body: bytes) -> Keys:
        """The keys, once the peer has shown that its first message was not a recorded one."""
        if self._keys is None or not hmac.compare_digest(
            _tag(self._key, Greeting.PROOF, self._transcript), body
        ):
            raise refused(Refusal.WRONG_SECRET)
        return self._keys


def _public(private: X25519PrivateKey) -> bytes:
    return private.public_key().public_bytes_raw()


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _tag(key: bytes, role: Greeting, data: bytes) -> bytes:
    return hmac.digest(key, role.name.encode() + b"\0" + data, "sha256")


def _session(
    key: bytes, private: X25519PrivateKey, peer: Hello, nonces: bytes, transcript: bytes
) -> tuple[bytes, bytes]:
    """The keys of the dialer's records and of the acceptor's."""
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(peer.public_key))
    except ValueError as error:
        raise LinkBroken("the public key of the peer is none") from error
    hkdf = HKDF(algorithm=SHA256(), length=64, salt=nonces, info=b"sprawl link" + transcript)
    both = hkdf.derive(shared + key)
    return both[:32], both[32:]
