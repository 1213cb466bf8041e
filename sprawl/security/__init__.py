"""Key derivation, TLS certificates and local address checks.

Only derived, single-purpose keys leave this package. Secrets are never sent or logged.
"""

from sprawl.security.certificates import Certificates
from sprawl.security.here import Here
from sprawl.security.keyring import KeyRing

__all__ = ["Certificates", "Here", "KeyRing"]
