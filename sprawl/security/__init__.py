"""Key derivation, TLS certificates and local address checks.

Only derived, single-purpose keys leave this package. Secrets are never sent or logged.
"""

from sprawl.security.certificates import Certificates
from sprawl.security.keyring import KeyRing
from sprawl.security.local_addresses import LocalAddresses

__all__ = ["Certificates", "KeyRing", "LocalAddresses"]
