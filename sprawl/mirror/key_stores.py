"""Convert Java's key stores and trust stores (JKS, PKCS #12 or PEM) to PEM text.

The format is detected from the contents, because Java also opens a PKCS #12 file whose configured
type is JKS, and the reverse.
"""

import hashlib
import io
import re
from dataclasses import dataclass, field
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_JKS_MAGIC_AND_VERSION: Final = bytes.fromhex("feedfeed00000002")
_JKS_KEY_ENTRY: Final = 1
_SHA1_BYTES: Final = 20


@dataclass
class KeyStore:
    """A private key with its certificate chain, and trusted certificates, in PEM format."""

    key: str = field(default="", repr=False)
    chain: str = ""
    trusted: str = ""


def parse_key_store(data: bytes, store_password: str, key_password: str | None) -> KeyStore:
    """Parse a store, without its key if ``key_password`` is None. Raise ValueError."""
    if data.startswith(_JKS_MAGIC_AND_VERSION):
        return _parse_jks(io.BytesIO(data[8:]), key_password)
    if blocks := _PEM_BLOCK.findall(data.decode("utf-8-sig", "replace")):
        return _parse_pem(blocks, key_password)
    try:
        key, own, others = pkcs12.load_key_and_certificates(data, store_password.encode() or None)
    except ValueError:
        raise ValueError(
            "the password is wrong, or the format is not JKS, PKCS12 or PEM saved as UTF-8"
        ) from None
    chain = "".join(_encode_certificate(one) for one in (own, *others) if one)
    return KeyStore(_encode_key(key) if key else "", chain, chain)


def _parse_pem(blocks: list[tuple[str, str]], key_password: str | None) -> KeyStore:
    store = KeyStore()
    for label, body in blocks:
        # In a properties file, spaces replace the line breaks.
        lines = re.findall(".{1,64}", "".join(body.split()))
        text = "\n".join((f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"))
        if label == "CERTIFICATE":
            store.trusted = store.chain = store.chain + text
        elif label.endswith("PRIVATE KEY") and key_password is not None:
            password = key_password.encode() if label.startswith("ENCRYPTED") else None
            try:
                store.key = _encode_key(serialization.load_pem_private_key(text.encode(), password))
            except TypeError, ValueError:
                raise ValueError("ssl.key.password is wrong, or the key is corrupt") from None
    return store


def _parse_jks(file: io.BytesIO, key_password: str | None) -> KeyStore:
    def read_integer(size: int) -> int:
        return int.from_bytes(_read_exactly(file, size))

    def read_sized(prefix_size: int) -> bytes:
        return _read_exactly(file, read_integer(prefix_size))

    def read_certificate() -> str:
        read_sized(2)  # type
        return _encode_certificate(x509.load_der_x509_certificate(read_sized(4)))

    store = KeyStore()
    for _ in range(read_integer(4)):
        kind, _alias, _created_ms = read_integer(4), read_sized(2), read_integer(8)
        if kind != _JKS_KEY_ENTRY:
            store.trusted += read_certificate()
            continue
        encrypted = read_sized(4)
        chain = [read_certificate() for _ in range(read_integer(4))]
        store.trusted += "".join(chain[:1])
        if key_password is not None and not store.key:
            store.key, store.chain = _decrypt_jks_key(encrypted, key_password), "".join(chain)
    return store


def _decrypt_jks_key(encrypted_key_info: bytes, password: str) -> str:
    """Decrypt a key that is stored as a salt, the key XOR a chain of SHA-1 digests, and a digest."""

    def digest(data: bytes) -> bytes:
        return hashlib.sha1(password.encode("utf-16-be") + data).digest()  # noqa: S324

    fields = io.BytesIO(_read_der_value(io.BytesIO(encrypted_key_info)))
    _algorithm, data = _read_der_value(fields), _read_der_value(fields)
    block, encrypted = data[:_SHA1_BYTES], data[_SHA1_BYTES:-_SHA1_BYTES]
    stream = bytearray()
    while len(stream) < len(encrypted):
        stream += (block := digest(block))
    key = bytes(a ^ b for a, b in zip(encrypted, stream, strict=False))
    if digest(key) != data[-_SHA1_BYTES:]:
        raise ValueError("ssl.key.password is wrong")
    return _encode_key(serialization.load_der_private_key(key, None))


def _read_der_value(file: io.BytesIO) -> bytes:
    _tag, length = _read_exactly(file, 2)
    if length & 0x80:
        length = int.from_bytes(_read_exactly(file, length & 0x07))
    return _read_exactly(file, length)


def _read_exactly(file: io.BytesIO, size: int) -> bytes:
    if len(data := file.read(size)) < size:
        raise ValueError("the file is truncated")
    return data


def _encode_certificate(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


def _encode_key(key: PrivateKeyTypes) -> str:
    pkcs8 = serialization.PrivateFormat.PKCS8
    return key.private_bytes(Encoding.PEM, pkcs8, serialization.NoEncryption()).decode()
