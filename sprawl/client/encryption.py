"""End-to-end encryption settings. ``cryptography`` is imported only when they are created."""

import os
import re
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Self
from urllib.parse import unquote, urlsplit

import msgspec

from sprawl.client.message import ENVELOPE_MAGIC, Message
from sprawl.client.validation import check_payload, to_bytes
from sprawl.errors import DecryptionFailed, invalid_parameter

if TYPE_CHECKING:
    from sprawl.client.envelope import Encryptor

KeySource = str | bytes | os.PathLike[str]
"""The path of a PEM file, or its contents."""


class Encryption:
    """The keys with which a client encrypts and decrypts payloads.

    Key files are read once. An instance can be shared between clients and threads, and used after
    a fork. Its pickled form contains the private keys.

    Args:
        recipients: Public keys that can decrypt published messages. Required for publishing.
        private_keys: Current and previous private keys. Required for consuming.
        allow_plaintext: Also accept unencrypted messages when consuming.
        allow_tombstones: Also accept tombstones, which have no payload to encrypt.

    Raises:
        ImportError: The ``encryption`` extra is not installed.
        InvalidRequest: No key is given, or a key is unreadable or invalid.
    """

    def __init__(
        self,
        *,
        recipients: KeySource | Iterable[KeySource] = (),
        private_keys: KeySource | Iterable[KeySource] = (),
        allow_plaintext: bool = False,
        allow_tombstones: bool = False,
    ) -> None:
        for name, value in (("plaintext", allow_plaintext), ("tombstones", allow_tombstones)):
            if not isinstance(value, bool):  # The string "false" must not enable it.
                raise TypeError(f"allow_{name} must be bool, not {type(value).__name__}")
        _require_cryptography()
        from sprawl.client.envelope import Decryptor, Encryptor
        from sprawl.client.keys import load_private_keys, load_public_keys

        self._public_keys = [
            key for item in _as_key_sources(recipients) for key in load_public_keys(item)
        ]
        self._private_keys = [
            key for item in _as_key_sources(private_keys) for key in load_private_keys(item)
        ]
        if not self._public_keys and not self._private_keys:
            raise invalid_parameter("Encryption needs recipients, private_keys or both")
        self._allow_plaintext = allow_plaintext
        self._allow_tombstones = allow_tombstones
        self._encryptor = Encryptor(self._public_keys)
        self._decryptor = Decryptor(self._private_keys)

    def __reduce__(self) -> tuple[partial[Self], tuple[()]]:
        """Pickle the configured keys, but not the current data key."""
        from sprawl.client.keys import to_pem

        create = partial(
            type(self),
            recipients=[to_pem(key) for key in self._public_keys],
            private_keys=[to_pem(key) for key in self._private_keys],
            allow_plaintext=self._allow_plaintext,
            allow_tombstones=self._allow_tombstones,
        )
        return create, ()

    def encrypt(self, data: bytes | str, key: bytes | str | None = None) -> bytes:
        """Encrypt one payload. A configured client does this itself.

        Args:
            data: Payload. Text is encoded as UTF-8.
            key: The partitioning key with which the message will be published.

        Returns:
            The envelope to publish as the payload.

        Raises:
            InvalidRequest: No recipients are configured.
            TooLarge: The payload exceeds the limit for all topics.
        """
        payload = to_bytes(data)
        check_payload(payload)
        record = (None if key is None else to_bytes(key, "key"), payload, None, 0)
        envelope = self.encryptor().encrypt_records([record])[0][1]
        assert envelope is not None
        return envelope

    def decrypt(self, data: bytes, key: bytes | str | None = None) -> bytes:
        """Decrypt a payload that did not come through a configured client, such as a webhook body.

        Args:
            data: The stored payload.
            key: The message's partitioning key.

        Returns:
            The original payload.

        Raises:
            DecryptionFailed: No private key matches, or the message is altered or unencrypted.
        """
        envelope = to_bytes(data)
        return self._decrypt(envelope, None if key is None else to_bytes(key, "key"), None)

    # Called by the library.

    def decrypt_message[MessageT: Message](self, message: MessageT) -> MessageT:
        """Return a copy of ``message`` with its original payload, or raise ``DecryptionFailed``."""
        data = self._decrypt(message.data, message.key, message)
        return msgspec.structs.replace(message, data=data)

    def encryptor(self) -> "Encryptor":
        """Return the encryptor. Raise ``InvalidRequest`` if there are no recipients."""
        if not self._public_keys:
            raise invalid_parameter(
                "cannot publish: Encryption has no recipients; add their public keys, "
                "or use a client without encryption to publish plaintext"
            )
        return self._encryptor

    def check_consumer(self, ack: str = "explicit") -> None:
        """Raise ``InvalidRequest`` unless messages can be consumed safely in this ack mode."""
        if not self._private_keys:
            raise invalid_parameter("cannot consume: Encryption has no private_keys")
        if ack != "explicit":
            raise invalid_parameter(
                f'decryption requires a subscription with ack "explicit"; with "{ack}", '
                "a message that cannot be decrypted would be acknowledged and lost"
            )

    def _decrypt(self, data: bytes, key: bytes | None, message: Message | None) -> bytes:
        if data.startswith(ENVELOPE_MAGIC):
            try:
                return self._decryptor.decrypt(data, key)
            except DecryptionFailed as error:
                cause = error.detail
        elif self._allow_plaintext:
            return data
        elif message is not None and message.is_tombstone:
            if self._allow_tombstones:
                return b""
            cause = "it is a tombstone; to accept it, set allow_tombstones (--allow-plaintext)"
        else:
            cause = "it is not encrypted; to accept it, set allow_plaintext (--allow-plaintext)"
        if message is None:
            raise DecryptionFailed(f"cannot decrypt the message: {cause}")
        raise DecryptionFailed(
            f"cannot decrypt message {message.id}: {cause}", members={"id": message.id}
        )


def is_publish_path(path: str) -> bool:
    """Return whether a ``POST`` to this path and query publishes messages."""
    pattern = r"/(publish|v1/transactions|v1/topics/.+/messages)/?"
    return bool(re.fullmatch(pattern, unquote(urlsplit(path).path)))


def _require_cryptography() -> None:
    """Raise ``ImportError`` with installation advice unless ``cryptography`` provides HPKE."""
    try:
        import cryptography.hazmat.primitives.hpke  # noqa: F401
    except ImportError as error:
        raise ImportError(
            "end-to-end encryption requires cryptography 47 or later; install the `encryption` "
            "extra or run: pip install 'cryptography>=47'"
        ) from error


def _as_key_sources(value: KeySource | Iterable[KeySource]) -> Iterable[KeySource]:
    return [value] if isinstance(value, str | bytes | os.PathLike) else value
