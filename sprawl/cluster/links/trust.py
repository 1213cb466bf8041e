"""Which nodes this node accepts as peers."""

from dataclasses import dataclass, field

from sprawl.security import Certificates, KeyRing, LocalAddresses


@dataclass(frozen=True, slots=True)
class PeerTrust:
    """The credentials that gossip and links require of a peer.

    Without a secret in ``ring``, a peer must use one of ``local_addresses``, unless ``is_insecure``
    is set. Links also use mutual TLS if there are ``certificates``. With the ``tls_mode`` ``allow``
    or ``prefer`` a node accepts connections without it too, and with ``allow`` it dials without.
    """

    ring: KeyRing
    certificates: Certificates | None = None
    is_insecure: bool = False
    local_addresses: LocalAddresses = field(default_factory=LocalAddresses)
    tls_mode: str = "require"
