"""Load webhook secrets and sign requests as specified by Standard Webhooks.

Secrets are operator-managed files and never appear in subscriptions or errors. A file that other
users can access is rejected.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Sequence
from hmac import digest
from pathlib import Path
from typing import Final

from sprawl.errors import InvalidRequest

_SECRET_NAME_REGEX: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,127}", re.ASCII)
_SIGNING_KEY_PREFIX: Final = "whsec_"
_BYTES_MIN: Final = 24
_BYTES_MAX: Final = 64
_FILE_BYTES_MAX: Final = 4_096
_OTHER_USERS_MODE_BITS: Final = 0o007


def read_secrets(folder: str, name: str) -> tuple[bytes, ...]:
    """Read one secret per line from a file. Several secrets allow rotation: each one signs.

    Raises InvalidRequest if the file is missing, unsafe or malformed.
    """
    if not folder:
        raise _secret_error(name, "this node has no pushSecretsDir")
    if _SECRET_NAME_REGEX.fullmatch(name) is None:
        raise _secret_error(name, "it is not the name of a file: letters, digits and _ - . inside")
    path = Path(folder, name)
    try:
        with path.open(encoding="utf-8-sig") as file:
            text = file.read(_FILE_BYTES_MAX)
        mode = path.stat().st_mode
    except OSError as error:
        raise _secret_error(name, f"its file cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        raise _secret_error(name, "its file is not valid UTF-8; save it as UTF-8") from None
    if mode & _OTHER_USERS_MODE_BITS:
        raise _secret_error(name, "its file is accessible to all users; run chmod o= on it")
    secrets = tuple(_decode_secret(name, line) for line in text.split())
    if not secrets:
        raise _secret_error(name, "its file is empty")
    return secrets


def sign(secrets: Sequence[bytes], message_id: str, timestamp_s: int, body: bytes) -> str:
    """Compute the ``webhook-signature`` header, with one HMAC-SHA256 per secret."""
    signed = b"%b.%d.%b" % (message_id.encode(), timestamp_s, body)
    digests = (b64encode(digest(secret, signed, "sha256")).decode() for secret in secrets)
    return " ".join(f"v1,{text}" for text in digests)


def _decode_secret(name: str, line: str) -> bytes:
    try:
        secret = b64decode(line.removeprefix(_SIGNING_KEY_PREFIX), validate=True)
    except ValueError:
        secret = b""
    if not line.startswith(_SIGNING_KEY_PREFIX) or not _BYTES_MIN <= len(secret) <= _BYTES_MAX:
        raise _secret_error(
            name,
            f"a line of its file is not {_SIGNING_KEY_PREFIX} and base64 of {_BYTES_MIN} to {_BYTES_MAX} bytes",
        ) from None
    return secret


def _secret_error(name: str, why: str) -> InvalidRequest:
    return InvalidRequest(
        f"push secret {name[:64]!r} cannot be used: {why}",
        code="invalid_member",
        location="/push/secret_ref",
    )
