"""Encrypt and decrypt payloads in the envelope format of ``docs/design/formats.md``.

HPKE is too slow to run per message, so one wrapped data key serves many messages. Nonces come from
the operating system on every call. There is no counter or buffer for a fork or a second thread to
repeat.
"""

import os
import struct
import time
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sprawl.client import forking
from sprawl.client._threads import native_lock
from sprawl.client.batch import Record
from sprawl.client.keys import KEY_ID_BYTES, key_id
from sprawl.client.message import ENVELOPE_MAGIC
from sprawl.errors import DecryptionFailed, InvalidRequest

RECIPIENTS_MAX: Final = 255
# Far below the 2**32 messages that AES-GCM allows per key with random nonces.
DATA_KEY_MESSAGES_MAX: Final = 2**20
DATA_KEY_AGE_S_MAX: Final = 300.0

# native/formats/src/batch/dedup_hashes.rs also depends on this layout.
_MAGIC_AND_VERSION: Final = ENVELOPE_MAGIC + b"\x01"
_ENTRIES_START: Final = len(_MAGIC_AND_VERSION) + 1
_RECIPIENT_ENTRY_STRUCT: Final = struct.Struct(f"{KEY_ID_BYTES}s80s")
_NONCE_STRUCT: Final = struct.Struct("12s")
_TAG_BYTES: Final = 16
_HPKE_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
_HPKE_INFO: Final = b"sprawl data key v1"
_CACHED_DATA_KEYS_MAX: Final = 1024


class Encryptor:
    """Encrypts payloads to a fixed set of recipients. Thread-safe.

    Attributes:
        overhead_bytes: Difference in size between an envelope and its payload.
    """

    def __init__(self, recipients: Sequence[X25519PublicKey]) -> None:
        self._recipients = {key_id(key): key for key in recipients}
        count = len(self._recipients)
        if count > RECIPIENTS_MAX:
            raise InvalidRequest(
                f"{count} recipients exceed the limit of {RECIPIENTS_MAX}", code="invalid_parameter"
            )
        self.overhead_bytes: Final = (
            _ENTRIES_START + count * _RECIPIENT_ENTRY_STRUCT.size + _NONCE_STRUCT.size + _TAG_BYTES
        )
        self.reset_after_fork()
        forking.register(self)

    def reset_after_fork(self) -> None:
        """Discard the data key, so that the limits on its use hold across processes."""
        self._lock = native_lock()
        self._current_data_key: tuple[bytes, AESGCM] | None = None
        self._messages_count = 0
        self._created_s = 0.0

    def encrypt_records(self, records: Sequence[Record]) -> list[Record]:
        """Return ``records`` with each value replaced by its envelope. Tombstones stay null."""
        header, cipher = self._reserve_data_key(len(records))
        encrypt = cipher.encrypt
        nonces = _NONCE_STRUCT.iter_unpack(os.urandom(_NONCE_STRUCT.size * len(records)))
        return [
            (
                key,
                None
                if value is None
                else header + nonce + encrypt(nonce, value, header + key if key else header),
                headers,
                timestamp_ms,
            )
            for (key, value, headers, timestamp_ms), (nonce,) in zip(records, nonces, strict=True)
        ]

    def _reserve_data_key(self, count: int) -> tuple[bytes, AESGCM]:
        """Return the envelope header and cipher of a data key that can serve ``count`` messages."""
        with self._lock:
            now_s = time.monotonic()
            if (
                self._current_data_key is None
                or self._messages_count + count > DATA_KEY_MESSAGES_MAX
                or now_s - self._created_s >= DATA_KEY_AGE_S_MAX
            ):
                with forking.delay_fork():
                    self._current_data_key = self._new_data_key()
                self._messages_count, self._created_s = 0, now_s
            self._messages_count += count
            return self._current_data_key

    def _new_data_key(self) -> tuple[bytes, AESGCM]:
        data_key = AESGCM.generate_key(256)
        entries = [
            recipient + _HPKE_SUITE.encrypt(data_key, key, info=_HPKE_INFO)
            for recipient, key in self._recipients.items()
        ]
        return b"".join([_MAGIC_AND_VERSION, bytes([len(entries)]), *entries]), AESGCM(data_key)


class Decryptor:
    """Decrypts envelopes addressed to any of a set of private keys. Thread-safe."""

    def __init__(self, private_keys: Sequence[X25519PrivateKey]) -> None:
        self._keys = {key_id(key.public_key()): key for key in private_keys}
        self._cipher_for = lru_cache(_CACHED_DATA_KEYS_MAX)(self._unwrap_data_key)

    def decrypt(self, envelope: bytes, key: bytes | None) -> bytes:
        """Return the payload of the message with this key, or raise ``DecryptionFailed``."""
        if len(envelope) < _ENTRIES_START:
            raise DecryptionFailed("its envelope is truncated")
        version, count = envelope[len(ENVELOPE_MAGIC) : _ENTRIES_START]
        if not envelope.startswith(_MAGIC_AND_VERSION):
            raise DecryptionFailed(f"this client does not support envelope version {version}")
        nonce_start = _ENTRIES_START + count * _RECIPIENT_ENTRY_STRUCT.size
        body_start = nonce_start + _NONCE_STRUCT.size
        if not count or len(envelope) < body_start + _TAG_BYTES:
            raise DecryptionFailed("its envelope is truncated or malformed")
        header = envelope[:nonce_start]
        try:
            return self._cipher_for(header).decrypt(
                envelope[nonce_start:body_start], envelope[body_start:], header + (key or b"")
            )
        except InvalidTag, ValueError:
            raise DecryptionFailed("its payload or key was altered after encryption") from None

    def _unwrap_data_key(self, header: bytes) -> AESGCM:
        entries = dict(_RECIPIENT_ENTRY_STRUCT.iter_unpack(header[_ENTRIES_START:]))
        for recipient, wrapped in entries.items():
            if (key := self._keys.get(recipient)) is not None:
                return AESGCM(_HPKE_SUITE.decrypt(wrapped, key, info=_HPKE_INFO))
        raise DecryptionFailed(
            f"no matching private key (encrypted to {_format_ids([*entries])}; "
            f"this client has {_format_ids([*self._keys])})"
        )


def _format_ids(ids: Sequence[bytes]) -> str:
    listed = ", ".join(map(bytes.hex, ids[:8])) or "none"
    return listed if len(ids) <= 8 else f"{listed} and {len(ids) - 8} more"
