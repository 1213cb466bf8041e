"""Key pairs for end-to-end encryption tests."""

from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem


class KeyPair(NamedTuple):
    public: bytes
    private: bytes

    def encryption(self, **options):
        return Encryption(recipients=self.public, private_keys=self.private, **options)


def key_pair():
    key = X25519PrivateKey.generate()
    return KeyPair(to_pem(key.public_key()), to_pem(key))
