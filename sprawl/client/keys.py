"""Read and serialize the X25519 keys used for end-to-end encryption.

Keys are PEM blocks as OpenSSL writes them, and one file may hold several. Errors never quote key
material.
"""

import base64
import hashlib
import os
import re
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from sprawl.errors import InvalidRequest
from sprawl.util.text import clean_path

KEY_ID_BYTES: Final = 8

_FILE_BYTES_MAX: Final = 1024 * 1024
_PEM_BLOCK_REGEX: Final = re.compile(r"-----BEGIN\s([A-Z\s]{1,40})-----([^-]*)-----END\s\1-----")
# A PEM marker, or the base64 prefix that every PKCS #8 X25519 key shares.
_KEY_TEXT: Final = re.compile(r"-----BEGIN|MC4CAQAw|\n.")


def key_id(key: X25519PublicKey) -> bytes:
    """Return the id that names ``key`` in envelopes."""
    return hashlib.sha256(key.public_bytes_raw()).digest()[:KEY_ID_BYTES]


def to_pem(key: X25519PrivateKey | X25519PublicKey) -> bytes:
    """Serialize a key as PKCS #8 or SubjectPublicKeyInfo."""
    pem = serialization.Encoding.PEM
    if isinstance(key, X25519PublicKey):
        return key.public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
    return key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def load_keys(source: str | bytes | os.PathLike[str]) -> list[X25519PrivateKey | X25519PublicKey]:
    """Return the keys in a file or in PEM text. Raise ``InvalidRequest`` if any is unusable."""
    text = _read(source)
    blocks = _PEM_BLOCK_REGEX.findall(text)
    if len(blocks) != max(text.count("-----BEGIN"), text.count("-----END")):
        raise _invalid(source, "contains an incomplete PEM block")
    if not blocks:
        raise _invalid(
            source,
            "contains no PEM key; save it as UTF-8, or create one with `sprawlctl key generate`",
        )
    keys = []
    for number, (label, body) in enumerate(blocks, 1):
        if "ENCRYPTED" in label:
            raise _invalid(source, "is password-protected; decrypt it with `openssl pkey`")
        try:
            keys.append(_parse_block(label, body))
        except ValueError, TypeError, UnsupportedAlgorithm:
            raise _invalid(source, f"has no valid X25519 key in PEM block {number}") from None
    return keys


def load_public_keys(source: str | bytes | os.PathLike[str]) -> list[X25519PublicKey]:
    """Return the public keys in ``source``, which must have at least one."""
    if keys := [key for key in load_keys(source) if isinstance(key, X25519PublicKey)]:
        return keys
    raise _invalid(source, "has no public key; use the recipient's .pub file")


def load_private_keys(source: str | bytes | os.PathLike[str]) -> list[X25519PrivateKey]:
    """Return the private keys in ``source``, which must have at least one."""
    if keys := [key for key in load_keys(source) if isinstance(key, X25519PrivateKey)]:
        return keys
    raise _invalid(source, "has no private key; use the .key file")


def _parse_block(label: str, body: str) -> X25519PrivateKey | X25519PublicKey:
    # Environment files often spell line breaks as a backslash and an "n".
    der = base64.b64decode(re.sub(r"\s|\\[nr]", "", body), validate=True)
    if "PRIVATE" in label:
        private = serialization.load_der_private_key(der, None)
        if isinstance(private, X25519PrivateKey):
            return private
    elif isinstance(public := serialization.load_der_public_key(der), X25519PublicKey):
        X25519PrivateKey.generate().exchange(public)  # Raises ValueError for a low-order point.
        return public
    raise ValueError("not an X25519 key")


def _is_inline(source: object) -> bool:
    return isinstance(source, bytes) or bool(_KEY_TEXT.search(str(source)))


def _read(source: str | bytes | os.PathLike[str]) -> str:
    if isinstance(source, bytes):
        return source.decode("utf-8-sig", "replace")
    if _is_inline(source):
        return os.fspath(source)
    try:
        with Path(clean_path(os.fspath(source))).open("rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise _invalid(source, f"cannot be read: {error.strerror}") from None
    if len(data) > _FILE_BYTES_MAX:
        raise _invalid(source, f"exceeds the limit of {_FILE_BYTES_MAX} bytes")
    return data.decode("utf-8-sig", "replace")


def _invalid(source: object, problem: str) -> InvalidRequest:
    name = "the key text" if _is_inline(source) else f'key file "{source}"'
    return InvalidRequest(f"{name} {problem}", code="invalid_parameter")
