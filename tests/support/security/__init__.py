"""Certificates (``tls``, ``pki``), JWTs (``issuer``) and message keys (``encryption``)."""
