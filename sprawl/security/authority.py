"""A private certificate authority that issues ECDSA P-256 certificates.

The certificates have the extensions that strict RFC 5280 validation requires.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from ipaddress import ip_address
from typing import Final, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

_AUTHORITY_DAYS: Final = 3_650
# Validity starts early, for hosts whose clocks are behind.
_CLOCK_SKEW_ALLOWANCE: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def from_pem(cls, certificate: str, key: str) -> Self:
        """Parse a pair. Raise ValueError if it is invalid."""
        public = x509.load_pem_x509_certificate(certificate.encode())
        private = serialization.load_pem_private_key(key.encode(), None)
        if (
            not isinstance(private, ec.EllipticCurvePrivateKey)
            or private.public_key() != public.public_key()
        ):
            raise ValueError("the key is not the certificate's ECDSA key")
        return cls(public, private)

    @property
    def certificate_pem(self) -> str:
        return self.certificate.public_bytes(serialization.Encoding.PEM).decode()

    @property
    def hosts(self) -> list[str]:
        """The certificate's alternative names."""
        names = self.certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return [str(name.value) for name in names.value]

    @property
    def key_pem(self) -> str:
        return self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ).decode()


def create_authority(name: str, now: datetime) -> KeyPair:
    """Create a self-signed CA that is valid for ten years."""
    return _self_signed(_subject(name), ec.generate_private_key(ec.SECP256R1()), now)


def renew_authority(authority: KeyPair, now: datetime) -> KeyPair:
    """Extend a CA with the same name and key, so that either version verifies its certificates."""
    return _self_signed(authority.certificate.subject, authority.key, now)


def issue(authority: KeyPair, name: str, hosts: Sequence[str], now: datetime, days: int) -> KeyPair:
    """Issue a server and client certificate with the common name ``name``."""
    key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName(map(_alternative_name, dict.fromkeys(hosts or [name])))
    return KeyPair(_sign(authority, _builder(_subject(name), key, now, days), names), key)


def reissue(
    authority: KeyPair, pair: KeyPair, now: datetime, days: int, added_hosts: Sequence[str] = ()
) -> KeyPair:
    """Issue a certificate with the same key and names, plus ``added_hosts``.

    Raises ValueError if another CA issued it.
    """
    old = pair.certificate
    if old.issuer != authority.certificate.subject:
        raise ValueError("it was issued by another CA")
    kept = old.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    added = map(_alternative_name, added_hosts)
    names = x509.SubjectAlternativeName(dict.fromkeys([*kept, *added]))
    return KeyPair(_sign(authority, _builder(old.subject, pair.key, now, days), names), pair.key)


def _self_signed(subject: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime) -> KeyPair:
    builder = _builder(subject, key, now, _AUTHORITY_DAYS, is_ca=True)
    return KeyPair(builder.issuer_name(subject).sign(key, hashes.SHA256()), key)


def _builder(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: datetime,
    days: int,
    *,
    is_ca: bool = False,
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _sign(
    authority: KeyPair, builder: x509.CertificateBuilder, names: x509.SubjectAlternativeName
) -> x509.Certificate:
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    for extension in (names, x509.ExtendedKeyUsage(purposes), issuer_id):
        builder = builder.add_extension(extension, critical=False)
    return builder.issuer_name(authority.certificate.subject).sign(authority.key, hashes.SHA256())


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
