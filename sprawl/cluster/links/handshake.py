"""Mutual authentication with a cluster secret, and session key agreement (RFC 7748, RFC 5869).

There is no I/O, clock or randomness here. Each HMAC tag covers its message type and all earlier
messages, which defeats replay and reflection. A peer without a secret learns only that it was
rejected.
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
    Rejection,
    common_version,
    greeting,
)
from sprawl.errors import LinkBroken, LinkRefused
from sprawl.limits import LINK_GREETING_BYTES_MAX

PURPOSE: Final = b"link"
"""The derivation label of the handshake's HMAC keys."""

# The first byte of a TLS handshake, and of an alert (RFC 8446).
_TLS_FIRST_BYTES: Final = (b"\x16", b"\x15")
TAG_BYTES: Final = 32
PRIVATE_BYTES: Final = 32


class Keys(Struct, frozen=True):
    """The session keys that encrypt outgoing and decrypt incoming records.

    ``handshake`` is the key of the cluster secret that authenticated the session.
    """

    sealing: bytes
    opening: bytes
    handshake: bytes = b""


class KeyMaterial(Struct, frozen=True):
    """The random nonce and X25519 private key of one handshake."""

    nonce: bytes
    private_key: bytes


def rejection_error(reason: Rejection, context: str = "") -> LinkRefused:
    """Build the error for a rejection, with the lower-case reason in ``members["reason"]``.

    ``context`` is a prefix for the local log, and is not sent to the peer.
    """
    return LinkRefused(context + REASONS[reason], members={"reason": reason.name.lower()})


def take_greeting(received: bytearray) -> tuple[Greeting, bytes] | None:
    """Remove and return the first handshake message in a buffer, or None if it is incomplete.

    Raises LinkBroken if the buffer does not start with a handshake message.
    """
    if bytes(received[:1]) in _TLS_FIRST_BYTES:
        raise LinkBroken(
            "only one of the two nodes uses TLS: set SPRAWL_CLUSTER_TLS_DIR on both or neither, "
            "or use -clusterTlsMode to change it one node at a time"
        )
    if not MAGIC.startswith(received[: len(MAGIC)]):
        raise LinkBroken("the peer does not use the link protocol")
    if len(received) < HEAD.size:
        return None
    _, kind, _, size = HEAD.unpack_from(received)
    if size > LINK_GREETING_BYTES_MAX or kind not in Greeting.__members__.values():
        raise LinkBroken(f"invalid handshake message: kind {kind}, {size} bytes")
    if len(received) < HEAD.size + size:
        return None
    body = bytes(received[HEAD.size : HEAD.size + size])
    del received[: HEAD.size + size]
    return Greeting(kind), body


def decode_rejection(body: bytes) -> LinkRefused:
    """Convert the body of a peer's rejection message into an error."""
    if len(body) != 1 or body[0] not in Rejection.__members__.values():
        raise LinkBroken("the peer rejected the connection with an unknown reason code")
    return rejection_error(Rejection(body[0]))


class Dialer:
    """The initiating side of a handshake."""

    def __init__(
        self,
        identity: Identity,
        keys: Sequence[bytes],
        key_material: KeyMaterial,
        *,
        is_one_shot: bool = False,
    ) -> None:
        self._key: Final = keys[0]
        self._private_key: Final = X25519PrivateKey.from_private_bytes(key_material.private_key)
        self._hello: Final = Hello(
            identity, key_material.nonce, _public_key_bytes(self._private_key), is_one_shot
        )
        body = self._hello.encode()
        self._body: Final = body + _hmac_tag(self._key, Greeting.DIAL, body)

    def dial(self) -> bytes:
        """Return the DIAL message that opens the handshake."""
        return greeting(Greeting.DIAL, self._body)

    def accepted(self, body: bytes) -> tuple[Hello, Keys, bytes]:
        """Verify an ACCEPT body.

        Return the peer's hello, the session keys and our PROOF message. Raises LinkRefused if the
        peer has another cluster secret or no common protocol version.
        """
        payload, tag = body[:-TAG_BYTES], body[-TAG_BYTES:]
        before = _digest(self._body)
        if not hmac.compare_digest(_hmac_tag(self._key, Greeting.ACCEPT, before + payload), tag):
            raise rejection_error(Rejection.WRONG_SECRET)
        peer = Hello.decode(payload)
        if not common_version(self._hello.versions, peer.versions):
            raise rejection_error(Rejection.NO_COMMON_VERSION)
        transcript = _digest(self._body + body)
        ours, theirs = _derive_session_keys(
            self._key, self._private_key, peer, self._hello.nonce + peer.nonce, transcript
        )
        proof = greeting(Greeting.PROOF, _hmac_tag(self._key, Greeting.PROOF, transcript))
        return peer, Keys(ours, theirs, self._key), proof


class Acceptor:
    """The responding side of a handshake.

    Raises LinkRefused if no key verifies the DIAL ``body``.
    """

    def __init__(self, keys: Sequence[bytes], body: bytes) -> None:
        payload, tag = body[:-TAG_BYTES], body[-TAG_BYTES:]
        # Both sides use the dialer's key, wherever it is in our ring.
        found = [k for k in keys if hmac.compare_digest(_hmac_tag(k, Greeting.DIAL, payload), tag)]
        if not found:
            raise rejection_error(Rejection.WRONG_SECRET)
        self.peer: Final = Hello.decode(payload)
        self._key: Final = found[0]
        self._dial_body: Final = body
        self._transcript = b""
        self._keys: Keys | None = None

    def accept(self, identity: Identity, key_material: KeyMaterial) -> bytes:
        """Return the ACCEPT message. Raises LinkRefused if there is no common protocol version."""
        private = X25519PrivateKey.from_private_bytes(key_material.private_key)
        hello = Hello(
            identity, key_material.nonce, _public_key_bytes(private), self.peer.is_one_shot
        )
        if not common_version(hello.versions, self.peer.versions):
            raise rejection_error(Rejection.NO_COMMON_VERSION)
        payload = hello.encode()
        body = payload + _hmac_tag(self._key, Greeting.ACCEPT, _digest(self._dial_body) + payload)
        self._transcript = _digest(self._dial_body + body)
        nonces = self.peer.nonce + hello.nonce
        theirs, ours = _derive_session_keys(self._key, private, self.peer, nonces, self._transcript)
        self._keys = Keys(ours, theirs, self._key)
        return greeting(Greeting.ACCEPT, body)

    def proved(self, body: bytes) -> Keys:
        """Verify the dialer's final handshake message (PROOF), and return the session keys.

        This shows that its first message was not a replay. Raises LinkRefused if it is invalid.
        """
        if self._keys is None or not hmac.compare_digest(
            _hmac_tag(self._key, Greeting.PROOF, self._transcript), body
        ):
            raise rejection_error(Rejection.WRONG_SECRET)
        return self._keys


def _public_key_bytes(private: X25519PrivateKey) -> bytes:
    return private.public_key().public_bytes_raw()


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _hmac_tag(key: bytes, role: Greeting, data: bytes) -> bytes:
    return hmac.digest(key, role.name.encode() + b"\0" + data, "sha256")


def _derive_session_keys(
    key: bytes, private: X25519PrivateKey, peer: Hello, nonces: bytes, transcript: bytes
) -> tuple[bytes, bytes]:
    """Derive the session keys for the dialer's records and for the acceptor's.

    ``key`` is derived from the cluster secret, and ``transcript`` is the hash of the handshake.
    """
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(peer.public_key))
    except ValueError as error:
        raise LinkBroken("the peer's public key is invalid") from error
    hkdf = HKDF(algorithm=SHA256(), length=64, salt=nonces, info=b"sprawl link" + transcript)
    both = hkdf.derive(shared + key)
    return both[:32], both[32:]
