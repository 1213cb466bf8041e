"""Load PEM certificates and keys into a TLS context, with errors that name the file and cause."""

import re
import ssl
import tempfile
from pathlib import Path
from typing import Final

from sprawl.text import decode_file

_FILE_BYTES_MAX: Final = 4 << 20
_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)


class PemError(ValueError):
    """A certificate or key file is unusable. The message never includes the file's contents."""


def read_pem(path: str, label: str) -> str:
    """Return the file's blocks whose label ends with ``label``, with normalized whitespace."""
    if "-----BEGIN" in path:
        raise PemError(f"expected the path of a {label.lower()} file, not its contents")
    try:
        with Path(path).open("rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise PemError(f"cannot read {label.lower()} file {path}: {error.strerror}") from None
    if len(data) > _FILE_BYTES_MAX:
        raise PemError(f"{path} is larger than {_FILE_BYTES_MAX} bytes")
    return parse_pem(decode_file(data, "replace"), label, path)


def parse_pem(text: str, label: str, source: str) -> str:
    """Like ``read_pem``, for text. ``source`` names its origin in errors."""
    blocks = _BLOCK.findall(text)
    if len(blocks) < text.count("-----BEGIN") or not all(body.isascii() for _, body in blocks):
        raise PemError(f"{source} contains a truncated or corrupt PEM block")
    lines: list[str] = []
    for name, body in blocks:
        if name.endswith(label):
            if name.startswith("ENCRYPTED") or "Proc-Type:" in body:
                raise PemError(
                    f"{source} is protected by a passphrase; decrypt it with openssl pkey"
                )
            lines += [f"-----BEGIN {name}-----", *body.split(), f"-----END {name}-----"]
    if not lines:
        raise PemError(f"{source} contains no {label.lower()} in PEM format")
    return "\n".join(lines) + "\n"


def load_authorities(context: ssl.SSLContext, path: str) -> None:
    """Make ``context`` trust the certificates in ``path``."""
    certificates = read_pem(path, "CERTIFICATE")
    try:
        if "-----BEGIN TRUSTED" in certificates:
            # OpenSSL reads the output of `openssl x509 -trustout` only from a file.
            context.load_verify_locations(cafile=path)
        else:
            context.load_verify_locations(cadata=certificates)
    except OSError as error:
        raise PemError(f"{path} contains an invalid certificate: {describe(error)}") from None


def load_key_pair(context: ssl.SSLContext, cert_path: str, key_path: str) -> str:
    """Load a certificate chain and its private key into ``context``, and return the chain."""
    chain, key = read_pem(cert_path, "CERTIFICATE"), read_pem(key_path, "PRIVATE KEY")
    try:
        try:
            context.load_cert_chain(cert_path, key_path, password="")
        except ssl.SSLError as error:
            if _is_mismatch(error):
                raise
            # OpenSSL rejects UTF-16 and indented files, and Python loads keys only from a path.
            # The normalized copy has mode 0600 and no directory entry.
            with (
                tempfile.TemporaryFile(buffering=0) as chain_copy,
                tempfile.TemporaryFile(buffering=0) as key_copy,
            ):
                for copy, text in ((chain_copy, chain), (key_copy, key)):
                    copy.write(text.encode())
                    copy.seek(0)
                context.load_cert_chain(
                    f"/dev/fd/{chain_copy.fileno()}", f"/dev/fd/{key_copy.fileno()}"
                )
    except OSError as error:
        if _is_mismatch(error):
            raise PemError(
                f"key {key_path} does not match the first certificate in {cert_path}"
            ) from None
        raise PemError(
            f"cannot load certificate {cert_path} with key {key_path}: {describe(error)}"
        ) from None
    return chain


def describe(error: OSError) -> str:
    """Return the reason for a TLS error without OpenSSL's error code and source location."""
    return re.sub(r"^\[.*?\] | \(_ssl\.c:\d+\)$", "", str(error)).replace(
        "PEM lib", "corrupt PEM data"
    )


def _is_mismatch(error: OSError) -> bool:
    reasons = {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}
    return getattr(error, "reason", None) in reasons
