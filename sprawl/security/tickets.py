"""Sign and verify browser tickets.

A ticket refers to the credential that issued it instead of carrying rights, so each use is checked
against the current rules. It contains no secret.
"""

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable

import msgspec
from msgspec import Struct

from sprawl.security.principal import ClaimValues, TicketJob
from sprawl.util.decoding import prepared


class Identity(Struct, frozen=True, array_like=True):
    """A reference to a verified credential.

    Attributes:
        kind: ``token``, ``certificate``, ``jwt``, or ``subject`` for the user that a certificate's
            subject maps to.
        name: The name of the token or certificate, or the subject of the JWT.
        fingerprint: Identifies the token itself, or the key that signed the JWT.
        conditions: The names of the ``jwt`` rules that the JWT matched.
        expires_at_s: The expiry of the JWT.
        claims: The claims of the JWT that the patterns of those rules refer to.
    """

    kind: str
    name: str
    fingerprint: str = ""
    conditions: tuple[str, ...] = ()
    expires_at_s: int = 0
    claims: ClaimValues = ()


class Ticket(Struct, frozen=True, array_like=True):
    """Permission to read ``topics``, also through ``subscription`` if that is not empty.

    With a ``job``, it has no topics, and only follows that job's output.
    """

    issuer: Identity
    topics: tuple[str, ...]
    subscription: str
    expires_at_s: float
    job: TicketJob | None = None


def sign_ticket(ticket: Ticket, key: bytes) -> str:
    """Encode a ticket as text that needs no escaping in a URL."""
    body = urlsafe_b64encode(msgspec.msgpack.encode(ticket)).rstrip(b"=")
    return (body + b"." + _signature(body, key)).decode()


def verify_ticket(text: str, keys: Iterable[bytes]) -> Ticket | None:
    """Decode a ticket that one of ``keys`` has signed. Its expiry is not checked."""
    body, _, signature = text.encode("ascii", "replace").partition(b".")
    if not any(hmac.compare_digest(signature, _signature(body, key)) for key in keys):
        return None
    return msgspec.msgpack.decode(urlsafe_b64decode(body + b"=="), type=prepared(Ticket))


def _signature(body: bytes, key: bytes) -> bytes:
    return urlsafe_b64encode(hmac.digest(key, body, "sha256")).rstrip(b"=")
