"""Build a TLS context from librdkafka's ``ssl.*`` properties."""

import re
import secrets
import ssl
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives import serialization

from sprawl.errors import InvalidRequest
from sprawl.util.tls import empty_client_context

_CERTIFICATE: Final = re.compile(
    rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL
)


def create_context(config: Mapping[str, str]) -> ssl.SSLContext:
    """Load the certificates and the key. Raise InvalidRequest."""
    context = empty_client_context(checks_revocation=bool(config.get("ssl.crl.location")))
    if config.get("ssl.endpoint.identification.algorithm", "").lower() == "none":
        context.check_hostname = False
    if config.get("enable.ssl.certificate.verification", "").lower() in {"false", "f", "0"}:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        _load_authorities(context, config)
        if ciphers := config.get("ssl.cipher.suites"):
            context.set_ciphers(ciphers)
    except (OSError, ValueError) as error:
        raise InvalidRequest(f"cannot use the CA certificates or cipher suites: {error}") from None
    try:
        _load_identity(context, config)
    except (OSError, TypeError, ValueError) as error:
        raise InvalidRequest(f"cannot use the client certificate or its key: {error}") from None
    return context


def _load_authorities(context: ssl.SSLContext, config: Mapping[str, str]) -> None:
    location = config.get("ssl.ca.location", "probe")
    if pem := config.get("ssl.ca.pem"):
        context.load_verify_locations(cadata=pem)
    elif location == "probe":
        context.load_default_certs()
    elif Path(location).is_dir():
        context.load_verify_locations(capath=location)
    else:
        context.load_verify_locations(location)
    if revocations := config.get("ssl.crl.location"):
        context.load_verify_locations(revocations)


def _load_identity(context: ssl.SSLContext, config: Mapping[str, str]) -> None:
    def read(prefix: str) -> bytes:
        path = config.get(f"{prefix}.location")
        return Path(path).read_bytes() if path else config.get(f"{prefix}.pem", "").encode()

    if not (chain := read("ssl.certificate")):
        return
    pem = read("ssl.key") or chain
    password = config.get("ssl.key.password", "").encode() if b"ENCRYPTED" in pem else None
    # The ssl module loads a key only from a file, so it is written with a one-time password.
    secret = secrets.token_hex(32).encode()
    key = serialization.load_pem_private_key(pem, password).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(secret),
    )
    with tempfile.TemporaryDirectory() as directory:
        key_path, chain_path = Path(directory, "key"), Path(directory, "chain")
        key_path.write_bytes(key)
        chain_path.write_bytes(b"\n".join(_CERTIFICATE.findall(chain)))
        context.load_cert_chain(chain_path, key_path, secret)
