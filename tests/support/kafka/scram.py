"""The client's side of SCRAM for exact requests, and the settings of Java clients."""

import hashlib
import hmac
from base64 import b64decode, b64encode

MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512")


def java_properties(user, password, mechanism="SCRAM-SHA-512"):
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    return (
        f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\n"
        f'sasl.jaas.config={module} required username="{user}" password="{password}";\n'
    )


class ScramClient:
    """A SCRAM-SHA-256 exchange. ``nonce_prefix`` precedes the nonce in the final message."""

    def __init__(self, user, password, *, header=b"n,,", extensions=b"", nonce_prefix=b""):
        self._bare = f"n={user},r=nonce".encode() + extensions
        self._password, self._header, self._nonce_prefix = password, header, nonce_prefix
        self.first = header + self._bare

    def final(self, server_first):
        nonce, salt, count = (field[2:] for field in server_first.split(b","))
        salted = hashlib.pbkdf2_hmac("sha256", self._password.encode(), b64decode(salt), int(count))
        key = hmac.digest(salted, b"Client Key", "sha256")
        bare = b"c=%b,r=%b" % (b64encode(self._header), self._nonce_prefix + nonce)
        message = b",".join((self._bare, server_first, bare))
        signature = hmac.digest(hashlib.sha256(key).digest(), message, "sha256")
        return bare + b",p=" + b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))

    def start(self, wire, version=2):
        """Send the handshake and the first message, and return the response."""
        assert not wire.call(17, 1, {"mechanism": "SCRAM-SHA-256"}).error_code
        return wire.call(36, version, {"auth_bytes": self.first})

    def login(self, wire, version=2):
        """Return the last SaslAuthenticate response."""
        if (response := self.start(wire, version)).error_code:
            return response
        return wire.call(36, version, {"auth_bytes": self.final(response.auth_bytes)})
