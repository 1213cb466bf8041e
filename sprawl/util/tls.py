"""Build every TLS context of the node, the client and the operator.

The chain, dates, purpose and host name are checked as curl and Go check them:

- Python enables ``VERIFY_X509_STRICT``, which rejects a CA without a key usage extension and
  a certificate without key identifiers. openssl generates both by default, so the flag is off.
- Any certificate in a CA file is a trust anchor, including an intermediate CA.

Functions that load files raise ``PemError``.
"""

import ssl

from sprawl.util.pem import load_authorities, load_key_pair


def normalize_verification(context: ssl.SSLContext) -> ssl.SSLContext:
    """Apply this module's verification rules to a context that a library built, and return it."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def client_context(
    ca_file: str = "", cert_file: str = "", key_file: str = "", *, ca_pem: str = ""
) -> ssl.SSLContext:
    """Build a client context that trusts ``ca_file`` or ``ca_pem``, or else the system's CAs."""
    if ca_file:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        load_authorities(context, ca_file)
    else:
        context = ssl.create_default_context(cadata=ca_pem or None)
    if cert_file:
        load_key_pair(context, cert_file, key_file or cert_file)
    return normalize_verification(context)


def empty_client_context(*, checks_revocation: bool = False) -> ssl.SSLContext:
    """Build a client context into which the caller loads CAs and, if needed, a revocation list."""
    context = normalize_verification(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    if checks_revocation:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return context


def server_context(
    cert_file: str, key_file: str, client_ca_file: str = "", *, requires_client: bool = False
) -> tuple[ssl.SSLContext, str]:
    """Build the context of a port that serves clients. Also return its certificate chain as PEM."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Renegotiation would bypass the handshake limits.
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    chain = load_key_pair(context, cert_file, key_file)
    if client_ca_file:
        load_authorities(context, client_ca_file)
        context.verify_mode = ssl.CERT_REQUIRED if requires_client else ssl.CERT_OPTIONAL
        # A resumed session would skip the check of the client certificate's expiry.
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    return normalize_verification(context), chain


def peer_context(*, is_server: bool) -> ssl.SSLContext:
    """Build a context for mutual TLS 1.3 between nodes. It has no certificate and trusts no CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    # Node addresses change, so peers are authenticated by the CA and the cluster secret instead.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if is_server:
        # Disable session resumption, which would skip certificate verification.
        context.num_tickets = 0
    return normalize_verification(context)
