"""SCRAM verifiers and the server's side of an exchange (RFC 5802, RFC 7677).

As in Kafka, there is no channel binding, and names and passwords are UTF-8 without SASLprep.
"""

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Self

from sprawl.errors import NotAllowed

HASH_NAMES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""The hash function of each mechanism."""

# Kafka's default, and the range that it accepts. A client hashes its password on each connection.
_ITERATIONS: Final = 4_096
_ITERATIONS_MAX: Final = 16_384
_SALT_BYTES: Final = 16
_SALT_BYTES_MAX: Final = 256

_CLIENT_FIRST: Final = re.compile(
    rb"(?P<header>[ny],(?:a=(?P<authzid>[^,]+))?,)"
    rb"(?P<bare>n=(?P<user>(?:[^\0,=]|=2C|=3D)+),r=(?P<nonce>[!-+\--~]+)(?:,.*)?)"
)
_CLIENT_FINAL: Final = re.compile(
    rb"(?P<bare>c=(?P<binding>[^,]+),r=(?P<nonce>[^,]+)(?:,.*)?),p=(?P<proof>[^,]+)"
)


@dataclass(frozen=True, slots=True, repr=False)
class Verifier:
    """The salted keys that verify a password for one mechanism. They do not suffice to log in."""

    mechanism: str
    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    @classmethod
    def derive(
        cls, mechanism: str, password: str, salt: bytes = b"", iterations: int = _ITERATIONS
    ) -> Self:
        """Derive a verifier, by default with a random salt."""
        name, salt = HASH_NAMES[mechanism], salt or secrets.token_bytes(_SALT_BYTES)
        salted = hashlib.pbkdf2_hmac(name, password.encode(), salt, iterations)
        return cls.from_salted_password(mechanism, iterations, salt, salted)

    @classmethod
    def from_salted_password(
        cls, mechanism: str, iterations: int, salt: bytes, salted: bytes
    ) -> Self:
        """Derive a verifier from the result of PBKDF2. Raises ValueError for invalid parameters."""
        name = HASH_NAMES[mechanism]
        if not _ITERATIONS <= iterations <= _ITERATIONS_MAX:
            raise ValueError(
                f"{mechanism} needs {_ITERATIONS} to {_ITERATIONS_MAX} iterations, not {iterations}"
            )
        if not 0 < len(salt) <= _SALT_BYTES_MAX:
            raise ValueError(f"a salt must have 1 to {_SALT_BYTES_MAX} bytes, not {len(salt)}")
        if len(salted) != (size := hashlib.new(name).digest_size):
            raise ValueError(f"a salted password must have {size} bytes, not {len(salted)}")
        stored_key = hashlib.new(name, hmac.digest(salted, b"Client Key", name)).digest()
        return cls(
            mechanism, iterations, salt, stored_key, hmac.digest(salted, b"Server Key", name)
        )

    @classmethod
    def mock(cls, mechanism: str, user: str, key: bytes) -> Self:
        """Return a verifier for an unknown user, whose salt is stable like that of a real one."""
        salt = hashlib.blake2b(
            user.encode(), digest_size=_SALT_BYTES, key=key, person=mechanism.encode()
        )
        return cls(mechanism, _ITERATIONS, salt.digest(), b"", b"")

    @classmethod
    def parse(cls, mechanism: str, text: str) -> Self:
        """Parse the result of ``format``. Raises ValueError that does not quote ``text``."""
        option, digits = mechanism.lower(), 2 * hashlib.new(HASH_NAMES[mechanism]).digest_size
        syntax = rf"[0-9]{{1,9}}:(?:[0-9a-f]{{2}}){{8,64}}(?::[0-9a-f]{{{digits}}}){{2}}"
        if not re.fullmatch(syntax, text.lower()):
            raise ValueError(
                f"{option} must be ITERATIONS:SALT:STORED_KEY:SERVER_KEY, with a salt of 16 to 128 "
                f"and keys of {digits} hex digits; use sprawlctl token create"
            )
        count, *values = text.split(":")
        if not _ITERATIONS <= int(count) <= _ITERATIONS_MAX:
            raise ValueError(
                f"{option} needs {_ITERATIONS} to {_ITERATIONS_MAX} iterations, not {count}"
            )
        return cls(mechanism, int(count), *map(bytes.fromhex, values))

    def format(self) -> str:
        """Return the value of the verifier's option in an auth file."""
        return (
            f"{self.iterations}:{self.salt.hex()}:{self.stored_key.hex()}:{self.server_key.hex()}"
        )


def derive_verifiers(password: str, replaced: Iterable[Verifier] = ()) -> tuple[Verifier, ...]:
    """Derive a verifier for each mechanism, keeping the salts of the ``replaced`` ones. Blocks.

    An exchange announces one salt, so two passwords are both accepted only if they share it.
    """
    earlier = {one.mechanism: (one.salt, one.iterations) for one in replaced}
    return tuple(
        Verifier.derive(mechanism, password, *earlier.get(mechanism, (b"", _ITERATIONS)))
        for mechanism in HASH_NAMES
    )


def derive_stored_key(password: str, verifiers: Iterable[Verifier]) -> bytes:
    """Return the StoredKey of the verifier that a password matches, or an empty one. Blocks."""
    for one in verifiers:
        derived = Verifier.derive(one.mechanism, password, one.salt, one.iterations)
        if hmac.compare_digest(derived.stored_key, one.stored_key):
            return one.stored_key
    return b""


class ScramExchange:
    """One exchange, starting with the client's first message. Invalid messages raise NotAllowed.

    Attributes:
        user: The name that the client claims.
        server_first: The response to the first message.
    """

    def __init__(
        self, client_first: bytes, find_verifiers: Callable[[str], Sequence[Verifier]]
    ) -> None:
        if (first := _CLIENT_FIRST.fullmatch(client_first)) is None:
            raise _invalid("the first message is malformed or requires channel binding")
        if first["authzid"] not in (None, first["user"]):
            raise _invalid("the authorization id differs from the user name")
        escaped = first["user"].decode(errors="replace")
        self.user: Final = escaped.replace("=2C", ",").replace("=3D", "=")
        self._first: Final = first
        # During a rotation there are two, with the same salt.
        self._verifiers: Final = find_verifiers(self.user)
        self._nonce: Final = first["nonce"] + secrets.token_hex(16).encode()
        salt, iterations = b64encode(self._verifiers[0].salt), self._verifiers[0].iterations
        self.server_first: Final = b"r=%b,s=%b,i=%d" % (self._nonce, salt, iterations)

    def finish(self, client_final: bytes) -> tuple[bytes, bytes]:
        """Return the StoredKey that the client's proof yields, and the server's final message.

        The caller must compare the key with the user's, and send the message only if they match.
        """
        if (final := _CLIENT_FINAL.fullmatch(client_final)) is None:
            raise _invalid("the final message is malformed")
        # Older versions of librdkafka send their own part of the nonce twice.
        if final["nonce"] not in (self._nonce, self._first["nonce"] + self._nonce):
            raise _invalid("the nonce belongs to another exchange")
        if final["binding"] != b64encode(self._first["header"]):
            raise _invalid("the channel binding differs from the first message")
        auth_message = b",".join((self._first["bare"], self.server_first, final["bare"]))
        for verifier in self._verifiers:
            name = HASH_NAMES[verifier.mechanism]
            signature = hmac.digest(verifier.stored_key, auth_message, name)
            try:
                proof = b64decode(final["proof"], validate=True)
                client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
            except ValueError:
                raise _invalid(f"the proof is not {len(signature)} bytes in base64") from None
            stored_key = hashlib.new(name, client_key).digest()
            if hmac.compare_digest(stored_key, verifier.stored_key):
                break
        return stored_key, b"v=" + b64encode(hmac.digest(verifier.server_key, auth_message, name))


def _invalid(reason: str) -> NotAllowed:
    return NotAllowed(f"invalid SCRAM exchange: {reason}", code="unauthenticated")
