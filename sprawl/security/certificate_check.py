"""Test a certificate with an in-memory TLS handshake, before a node presents it to anyone."""

import ssl
from typing import Final, NamedTuple

from sprawl.pem import describe
from sprawl.tls import client_context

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
