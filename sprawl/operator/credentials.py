"""Compute the contents of a cluster's three Secrets, keeping whatever is still valid.

The operator Secret has the CA key and the operator's token, and no pod mounts it. The node Secret
has the files that nodes reload while running. The admin Secret is for users. User-supplied Secrets
are validated and then copied, so that a bad edit never reaches a node.
"""

import io
import secrets
import ssl
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache
from typing import Final

import certifi
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from sprawl.operator.kafka_listeners import listeners
from sprawl.operator.model import MANAGER, Cluster, ReconcileError
from sprawl.security.authority import KeyPair, create_authority, issue, renew_authority
from sprawl.security.rules import generate_token, hash_token, parse_rules
from sprawl.util.pem import PemError, parse_pem, read_pem
from sprawl.util.text import clean_secret
from sprawl.util.tls import client_context

Secrets = Mapping[str, Mapping[str, bytes]]
"""Secret data by Secret name and key. A missing Secret is empty."""

CLOUD_KEYS: Final = {"SPRAWL_S3_ACCESS_KEY": "accessKey", "SPRAWL_S3_SECRET_KEY": "secretKey"}
CA_BUNDLE: Final = "ca-bundle.crt"
"""The key in the node Secret of the CAs to trust for the object store, JWKS and webhooks."""


def input_names(cluster: Cluster) -> list[str]:
    """Return the names of the Secrets that this module needs to read."""
    sections = (cluster.spec.get(name, {}) for name in ("tls", "authentication", "cloud"))
    supplied = [section["secretName"] for section in sections if "secretName" in section]
    if "caSecretName" in cluster.spec:
        supplied.append(cluster.spec["caSecretName"])
    return [cluster.operator_secret, cluster.node_secret, cluster.admin_secret, *supplied]


def desired_secrets(cluster: Cluster, found: Secrets, now: datetime) -> dict[str, dict[str, str]]:
    """Return the generated Secrets in the order in which to store them."""
    operator, node, admin = (
        {key: decode_secret(name, key, value) for key, value in found[name].items()}
        for name in (cluster.operator_secret, cluster.node_secret, cluster.admin_secret)
    )
    # The cluster secret is stored twice, so that deleting one Secret does not partition the nodes.
    shared = operator.get("cluster.secret") or node.get("cluster.secret") or secrets.token_hex(32)
    private = {"cluster.secret": shared, "token": _existing_or_new_token(operator)}
    files = {"cluster.secret": shared}
    public = {"url": cluster.url}
    if cluster.has_authentication:
        public["token"] = _existing_or_new_token(admin)
        tokens = {MANAGER: private["token"], "sprawl-admin": public["token"]}
        files["auth.conf"] = _auth_file(cluster, found, tokens)
    else:
        files["operator.sha256"] = hash_token(private["token"])
    if cluster.has_tls:
        authority = _authority(cluster, operator, now)
        pair = _certificate(cluster, node, authority, now)
        private |= {"ca.crt": authority.certificate_pem, "ca.key": authority.key_pem}
        peer = {
            "tls.crt": pair.certificate_pem,
            "tls.key": pair.key_pem,
            "ca.crt": private["ca.crt"],
        }
        supplied = cluster.spec["tls"].get("secretName")
        server = _supplied_certificate(found, supplied) if supplied else peer
        files |= peer | {f"server-{key}": value for key, value in server.items()}
        if "ca.crt" in server:
            public["ca.crt"] = server["ca.crt"]
    # Once the option is removed, pods keep reading the file until they restart.
    if "caSecretName" in cluster.spec or CA_BUNDLE in node:
        files[CA_BUNDLE] = _private_authorities(cluster, found) + _public_authorities()
    return {
        cluster.operator_secret: private,
        cluster.node_secret: files,
        cluster.admin_secret: public,
    }


def cloud_digest(cluster: Cluster, found: Secrets) -> str:
    """Return a digest of the S3 keys. Nodes read them only at startup, so a change restarts them."""
    name = cluster.spec.get("cloud", {}).get("secretName")
    keys = [_require_secret_value(found, name, key) for key in CLOUD_KEYS.values()] if name else []
    return hash_token("\n".join([cluster.uid, *keys]))[:16]


def decode_secret(name: str, key: str, value: bytes) -> str:
    """Return a value of a Secret as text with LF line ends. Raises ReconcileError."""
    try:
        return io.TextIOWrapper(io.BytesIO(value), "utf-8-sig").read()
    except UnicodeDecodeError:
        detail = f"{key} in Secret {name} is not valid UTF-8; save it as UTF-8"
        raise ReconcileError("InvalidSecret", detail) from None


def dns_names(certificate: x509.Certificate) -> list[str]:
    """Return the DNS names that a certificate covers."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return names.value.get_values_for_type(x509.DNSName)


def _existing_or_new_token(data: Mapping[str, str]) -> str:
    return clean_secret(data.get("token", "")) or generate_token()


def _require_secret_value(found: Secrets, name: str, key: str) -> str:
    if key not in found[name]:
        raise ReconcileError("InvalidSecret", f"Secret {name} is missing or has no key {key}")
    return decode_secret(name, key, found[name][key])


def _auth_file(cluster: Cluster, found: Secrets, tokens: Mapping[str, str]) -> str:
    text = "".join(f"token {name} admin sha256={hash_token(t)}\n" for name, t in tokens.items())
    if supplied := cluster.spec["authentication"].get("secretName"):
        # The user's rules come first, so that an error has the right line number.
        text = f"{_require_secret_value(found, supplied, 'auth.conf')}\n{text}"
        try:
            parse_rules(text)
        except ValueError as error:
            raise ReconcileError(
                "InvalidSecret", f"auth.conf in Secret {supplied}: {error}"
            ) from None
    return text


def _private_authorities(cluster: Cluster, found: Secrets) -> str:
    if not (name := cluster.spec.get("caSecretName")):
        return ""
    source = f"ca.crt in Secret {name}"
    try:
        certificates = parse_pem(
            _require_secret_value(found, name, "ca.crt"), "CERTIFICATE", source
        )
        client_context(ca_pem=certificates)
    except PemError as error:
        raise ReconcileError("InvalidSecret", str(error)) from None
    except ssl.SSLError:
        raise ReconcileError("InvalidSecret", f"{source} contains an invalid certificate") from None
    return certificates


@cache
def _public_authorities() -> str:
    """Return the public CAs. ``SSL_CERT_FILE`` replaces them, so the bundle must repeat them."""
    return read_pem(certifi.where(), "CERTIFICATE")


def _is_due(certificate: x509.Certificate, now: datetime) -> bool:
    """Return True in the last third of a certificate's validity."""
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return end - now < (end - start) / 3


def _authority(cluster: Cluster, data: Mapping[str, str], now: datetime) -> KeyPair:
    if "ca.key" not in data:
        return create_authority(f"Sprawl {cluster.name} CA", now)
    try:
        authority = KeyPair.from_pem(data.get("ca.crt", ""), data["ca.key"])
    except ValueError, TypeError:
        detail = f"Secret {cluster.operator_secret} has an invalid CA; restore or delete the Secret"
        raise ReconcileError("InvalidSecret", detail) from None
    return renew_authority(authority, now) if _is_due(authority.certificate, now) else authority


def _certificate(
    cluster: Cluster, data: Mapping[str, str], authority: KeyPair, now: datetime
) -> KeyPair:
    tls = cluster.spec["tls"]
    hosts = [
        *cluster.dns_names,
        "localhost",
        *tls.get("dnsNames", []),
        *(name for listener in listeners(cluster) for name in listener.dns_names),
    ]
    with suppress(KeyError, ValueError, TypeError, InvalidSignature):
        pair = KeyPair.from_pem(data["tls.crt"], data["tls.key"])
        old = pair.certificate
        old.verify_directly_issued_by(authority.certificate)
        is_too_long = old.not_valid_after_utc > now + timedelta(days=tls["validityDays"])
        if set(dns_names(old)) == set(hosts) and not _is_due(old, now) and not is_too_long:
            return pair
    return issue(authority, cluster.name, hosts, now, tls["validityDays"])


def _supplied_certificate(found: Secrets, name: str) -> dict[str, str]:
    keys = ["tls.crt", "tls.key", *(["ca.crt"] if found[name].get("ca.crt") else [])]
    files = {key: _require_secret_value(found, name, key) for key in keys}
    try:
        # cryptography accepts indented PEM, which the nodes' OpenSSL rejects.
        files["tls.crt"] = parse_pem(files["tls.crt"], "CERTIFICATE", name)
        files["tls.key"] = parse_pem(files["tls.key"], "PRIVATE KEY", name)
        certificate = x509.load_pem_x509_certificate(files["tls.crt"].encode())
        key = load_pem_private_key(files["tls.key"].encode(), None)
        if "ca.crt" in files:
            x509.load_pem_x509_certificates(files["ca.crt"].encode())
    except ValueError, TypeError:
        detail = f"Secret {name}: {', '.join(keys)} must be PEM, without a passphrase"
        raise ReconcileError("InvalidSecret", detail) from None
    if key.public_key() != certificate.public_key():
        raise ReconcileError("InvalidSecret", f"Secret {name}: tls.key does not match tls.crt")
    if not dns_names(certificate):
        raise ReconcileError("InvalidSecret", f"Secret {name}: tls.crt has no DNS alternative name")
    return files
