"""Derive keys from the cluster secrets with HKDF (RFC 5869).

The first secret protects outgoing data, and all secrets are accepted for incoming data. To rotate
without downtime, complete each step on every node: append the new secret, move it to the front,
then remove the old one.
"""

from collections.abc import Sequence
from typing import Final

KEY_BYTES: Final = 32
# Without a secret, local peers use the same wire format and are authorized by address.
_NO_SECRET: Final = b"sprawl: peers of this host"


class KeyRing:
    """The cluster secrets. Unless ``is_secret``, only local peers may connect.

    While a cluster gets its first secret, ``mode`` keeps the public key of a node that has none:
    ``allow`` still sends with it, and ``prefer`` only accepts it.
    """

    def __init__(self, secrets: Sequence[bytes] = (), mode: str = "require") -> None:
        self.is_secret: Final = bool(secrets) and mode == "require"
        ordered = list(secrets)
        if not self.is_secret:
            ordered.insert(0 if mode == "allow" else len(ordered), _NO_SECRET)
        self._secrets: Final = tuple(ordered)

    def derive(self, purpose: bytes, context: bytes = b"") -> tuple[bytes, ...]:
        """Derive a key of ``KEY_BYTES`` from each secret, starting with the primary key.

        Keys for different purposes or contexts are independent and do not reveal the secret.
        """
        # Imported late, because every sprawlctl command loads this package.
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        info = b"sprawl " + len(purpose).to_bytes(2) + purpose + context
        return tuple(
            HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=None, info=info).derive(secret)
            for secret in self._secrets
        )
