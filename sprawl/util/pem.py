"""Load PEM certificates and keys into a TLS context, with errors that name the file and cause."""

import re
import ssl
from pathlib import Path
from typing import Final

_FILE_BYTES_MAX: Final = 4 << 20
_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_MISMATCH_REASONS: Final = {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}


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
    # Like OpenSSL, ignore the text between the blocks, whatever its encoding.
    return parse_pem(data.decode("utf-8-sig", "replace"), label, path)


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
        raise PemError(
            f"{source} contains no {label.lower()} in PEM format; save it as PEM text in UTF-8"
        )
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
    chain = read_pem(cert_path, "CERTIFICATE")
    read_pem(key_path, "PRIVATE KEY")  # OpenSSL's errors name neither the file nor the cause.
    try:
        context.load_cert_chain(cert_path, key_path, password="")
    except OSError as error:
        if getattr(error, "reason", None) in _MISMATCH_REASONS:
            raise PemError(
                f"key {key_path} does not match the first certificate in {cert_path}"
            ) from None
        raise PemError(
            f"cannot load certificate {cert_path} with key {key_path}: {describe(error)}; "
            "the files must be PEM text in UTF-8, with their line breaks and without indentation"
        ) from None
    return chain


def describe(error: OSError) -> str:
    """Return the reason for a TLS error without OpenSSL's error code and source location."""
    return re.sub(r"^\[.*?\] | \(_ssl\.c:\d+\)$", "", str(error)).replace(
        "PEM lib", "corrupt PEM data"
    )
