"""Mutual TLS for peer connections, using certificates signed by the cluster's CA.

The directory contains ``tls.crt``, ``tls.key`` and ``ca.crt``, as written by Kubernetes and
cert-manager. TLS 1.3 is required. Each new connection uses the most recently loaded files; if a
reload fails, the previous ones stay in use. A certificate is loaded only if a peer with the same
``ca.crt`` would accept it, both as a server and as a client.
"""

import base64
import re
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from sprawl.errors import StartError
from sprawl.system.clock import SECOND_NS, rfc3339
from sprawl.util.pem import PemError, describe, load_authorities, load_key_pair, read_pem
from sprawl.util.tls import client_context, peer_context

if TYPE_CHECKING:
    from cryptography import x509

_PEM_BODY: Final = re.compile(r"CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END")
_CHAIN_FILE_NAME, _KEY_FILE_NAME, _CA_FILE_NAME = "tls.crt", "tls.key", "ca.crt"
# Warn this long before expiry, or for the last fifth of the validity period if that is shorter.
_EXPIRY_WARNING_NS: Final = 7 * 86_400 * SECOND_NS

# OpenSSL's X509_V_ERR codes.
EXPIRED: Final = 10
INVALID_PURPOSE: Final = 26


class Rejection(NamedTuple):
    """A failed handshake. ``code`` is OpenSSL's verification error, or 0 for another failure."""

    by_server: bool
    code: int
    reason: str


def try_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> Rejection | None:
    """Connect two contexts and return the first failure, if any. No host name is sent."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    pending = [
        client.wrap_bio(to_client, to_server),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    while pending:
        session = pending.pop(0)
        try:
            session.do_handshake()
        except ssl.SSLWantReadError:
            if not (to_server.pending or to_client.pending):
                return Rejection(session.server_side, 0, "the handshake did not complete")
            pending.append(session)
        except ssl.SSLCertVerificationError as error:
            return Rejection(session.server_side, error.verify_code, error.verify_message)
        except ssl.SSLError as error:
            return Rejection(session.server_side, 0, describe(error))
    return None


def allows_server_auth(server: ssl.SSLContext, chain: str) -> bool:
    """Return False if clients reject the context's PEM ``chain`` as not issued for a server."""
    client = client_context(ca_pem=chain)
    client.check_hostname = False
    rejection = try_handshake(server, client)
    return rejection is None or rejection.code != INVALID_PURPOSE


class Certificates:
    """A node's reloadable TLS contexts. Raises StartError if the files are unusable.

    The server context, ``accepting``, stays valid across reloads. The client context, ``dialing``,
    is replaced by ``renew``. ``end_ns`` is the Unix time at which the certificate in ``chain``
    expires, or 0 if unknown. ``authorities`` has the trusted CAs in DER, and ``first_authority``
    the validity of the one that expires first.
    """

    def __init__(self, folder: Path) -> None:
        self.chain: Final = folder / _CHAIN_FILE_NAME
        self.end_ns = 0
        self.authorities: frozenset[bytes] = frozenset()
        self.first_authority: Validity | None = None
        self.authorities_file: Final = folder / _CA_FILE_NAME
        self._warn_at_ns = 0
        self._folder: Final = folder
        self._file_stats = self._stat_files()
        # An expired certificate awaits renewal. The node warns, and joins once it is replaced.
        self._server_context, self.dialing = self._load(may_be_expired=True)
        # A CA cannot be removed from an SSLContext. This context therefore trusts none, and
        # switches each connection to the most recently loaded context.
        self.accepting: Final = peer_context(is_server=True)
        self.accepting.sni_callback = self._select_context

    def renew(self) -> bool:
        """Reload the files and return True if they changed. Raises StartError if unusable."""
        found = self._stat_files()
        if found == self._file_stats:
            return False
        self._server_context, self.dialing = self._load(may_be_expired=False)
        # Rejected files are retried, because a certificate may become valid later.
        self._file_stats = found
        return True

    def is_near_end(self, now_ns: int) -> bool:
        """Return True if this node's certificate has expired or expires soon."""
        return 0 < self._warn_at_ns <= now_ns

    def _select_context(
        self, connection: ssl.SSLObject, _name: str | None, _: ssl.SSLContext
    ) -> None:
        connection.context = self._server_context

    def _stat_files(self) -> tuple[tuple[int, int], ...]:
        try:
            states = [
                (self._folder / name).stat()
                for name in (_CHAIN_FILE_NAME, _KEY_FILE_NAME, _CA_FILE_NAME)
            ]
        except OSError as error:
            raise _unusable_certificates_error(error) from error
        return tuple((state.st_mtime_ns, state.st_ino) for state in states)

    def _load(self, *, may_be_expired: bool) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """Load the server and client contexts. Fails if the files are only partly replaced."""
        contexts = peer_context(is_server=True), peer_context(is_server=False)
        try:
            for context in contexts:
                chain = load_key_pair(context, str(self.chain), str(self._folder / _KEY_FILE_NAME))
                load_authorities(context, str(self._folder / _CA_FILE_NAME))
            ca_pem = read_pem(str(self.authorities_file), "CERTIFICATE")
        except PemError as error:
            raise _unusable_certificates_error(error) from error
        validity = read_validity(chain.encode())
        rejection = try_handshake(*contexts)
        if rejection and not (may_be_expired and rejection.code == EXPIRED):
            raise _unusable_certificates_error(self._explain_rejection(rejection, validity))
        _, self._warn_at_ns, self.end_ns = validity or (0, 0, 0)
        self.authorities = frozenset(_der_blocks(ca_pem))
        self.first_authority = first_authority_validity(ca_pem, chain)
        return contexts

    def _explain_rejection(self, rejection: Rejection, validity: Validity | None) -> str:
        if rejection.code == INVALID_PURPOSE:
            usage = "clientAuth" if rejection.by_server else "serverAuth"
            return (
                f"{self.chain} does not allow {usage}, so other nodes would reject it; "
                "issue it with the extended key usages serverAuth and clientAuth"
            )
        # OpenSSL uses the system clock, not node time.
        if validity and validity.end_ns <= time.time_ns():
            return f"{self.chain} expired at {rfc3339(validity.end_ns)}"
        if validity and time.time_ns() < validity.start_ns:
            return f"{self.chain} is not valid until {rfc3339(validity.start_ns)}; check the clock"
        return (
            f"other nodes would reject {self.chain}: {rejection.reason}; check that it includes "
            f"its intermediate CAs and that {_CA_FILE_NAME} has its issuer's current certificate"
        )


class Validity(NamedTuple):
    """A certificate's validity period and the time to start warning of its end, in Unix time."""

    start_ns: int
    warn_at_ns: int
    end_ns: int


def read_validity(chain: bytes) -> Validity | None:
    """Return the validity of the first certificate in a PEM chain, or None if it is unknown."""
    # Imported lazily so that nodes without TLS start faster.
    from cryptography import x509

    try:
        return _validity_of(x509.load_pem_x509_certificate(chain))
    except ValueError:
        # This parser is stricter than OpenSSL, which already accepted the file.
        return None


def first_authority_validity(*pem_files: str) -> Validity | None:
    """Return the validity of the CA certificate that expires first, or None if there is none.

    A CA that was renewed under the same name counts with its latest certificate.
    """
    from cryptography import x509

    latest: dict[bytes, Validity] = {}
    for der in _der_blocks("\n".join(pem_files)):
        with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension):
            certificate = x509.load_der_x509_certificate(der)
            is_old_root = certificate.version is x509.Version.v1 and (
                certificate.subject == certificate.issuer
            )
            extensions = certificate.extensions
            if is_old_root or extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
                name, validity = certificate.subject.public_bytes(), _validity_of(certificate)
                latest[name] = max(latest.get(name, validity), validity, key=_end_ns)
    return min(latest.values(), key=_end_ns, default=None)


def authority_warning(validity: Validity | None, files: str, now_ns: int) -> str:
    """Describe a CA in ``files`` that has expired or soon will, or return an empty string."""
    if validity is None or now_ns < validity.warn_at_ns:
        return ""
    verb = "expired" if validity.end_ns <= now_ns else "expires"
    return f"a CA certificate in {files} {verb} at {rfc3339(validity.end_ns)}"


def _der_blocks(pem: str) -> list[bytes]:
    blocks = []
    for body in _PEM_BODY.findall(pem):
        with suppress(ValueError):
            blocks.append(base64.b64decode(body))
    return blocks


def _end_ns(validity: Validity) -> int:
    return validity.end_ns


def _validity_of(certificate: x509.Certificate) -> Validity:
    start_ns = int(certificate.not_valid_before_utc.timestamp()) * SECOND_NS
    return validity_between(start_ns, int(certificate.not_valid_after_utc.timestamp()) * SECOND_NS)


def validity_between(start_ns: int, end_ns: int) -> Validity:
    """Return a validity period, with the time to start warning of its end."""
    return Validity(start_ns, end_ns - min(_EXPIRY_WARNING_NS, (end_ns - start_ns) // 5), end_ns)


def _unusable_certificates_error(error: Exception | str) -> StartError:
    return StartError(
        f"cannot use the cluster's certificates: {error}", code="directory_unreadable"
    )
