"""Mutual TLS for peer connections, using certificates signed by the cluster's CA.

The directory contains ``tls.crt``, ``tls.key`` and ``ca.crt``, as written by Kubernetes and
cert-manager. TLS 1.3 is required. Each new connection uses the most recently loaded files; if a
reload fails, the previous ones stay in use.
"""

import ssl
from pathlib import Path
from typing import Final, NamedTuple

from sprawl.clock import SECOND_NS
from sprawl.errors import StartError

_CHAIN, _KEY, _AUTHORITY = "tls.crt", "tls.key", "ca.crt"
# Warn this long before expiry, or for the last fifth of the validity period if that is shorter.
_EXPIRY_WARNING_NS: Final = 7 * 86_400 * SECOND_NS


class Certificates:
    """A node's reloadable TLS contexts. Raises StartError if the files are unusable.

    The server context, ``accepting``, stays valid across reloads. The client context, ``dialing``,
    is replaced by ``renew``. ``end_ns`` is the Unix time at which the certificate in ``chain``
    expires, or 0 if unknown.
    """

    def __init__(self, folder: Path) -> None:
        self.chain: Final = folder / _CHAIN
        self.end_ns = 0
        self._warn_at_ns = 0
        self._folder: Final = folder
        self._file_stats = self._stat_files()
        self._server_context, self.dialing = self._load()
        # A CA cannot be removed from an SSLContext. This context therefore trusts none, and
        # switches each connection to the most recently loaded context.
        self.accepting: Final = _context(ssl.PROTOCOL_TLS_SERVER)
        self.accepting.sni_callback = self._select_context
        # Disable session resumption, which would skip certificate verification.
        self.accepting.num_tickets = 0

    def renew(self) -> bool:
        """Reload the files and return True if they changed. Raises StartError if unusable."""
        found = self._stat_files()
        if found == self._file_stats:
            return False
        self._file_stats = found
        self._server_context, self.dialing = self._load()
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
            states = [(self._folder / name).stat() for name in (_CHAIN, _KEY, _AUTHORITY)]
        except OSError as error:
            raise _unusable(error) from error
        return tuple((state.st_mtime_ns, state.st_ino) for state in states)

    def _load(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """Load the server and client contexts. Fails if the files are only partly replaced."""
        contexts = _context(ssl.PROTOCOL_TLS_SERVER), _context(ssl.PROTOCOL_TLS_CLIENT)
        for context in contexts:
            try:
                # Reject an encrypted key instead of prompting for its passphrase.
                context.load_cert_chain(self.chain, self._folder / _KEY, lambda: "")
                context.load_verify_locations(self._folder / _AUTHORITY)
                chain = self.chain.read_bytes()
            except OSError as error:
                raise _unusable(error) from error
        _, self._warn_at_ns, self.end_ns = read_validity(chain) or (0, 0, 0)
        return contexts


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
        certificate = x509.load_pem_x509_certificate(chain)
        start_ns = int(certificate.not_valid_before_utc.timestamp()) * SECOND_NS
        end_ns = int(certificate.not_valid_after_utc.timestamp()) * SECOND_NS
    except ValueError:
        # This parser is stricter than OpenSSL, which already accepted the file.
        return None
    return Validity(start_ns, end_ns - min(_EXPIRY_WARNING_NS, (end_ns - start_ns) // 5), end_ns)


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    # Node addresses change, so peers are authenticated by the CA and the cluster secret instead.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


def _unusable(error: OSError) -> StartError:
    return StartError(
        f"cannot use the cluster's certificates: {error}", code="directory_unreadable"
    )
