"""The parts of the HTTP server that a listener for another protocol shares."""

from collections.abc import Callable
from dataclasses import dataclass

from sprawl._hot.listener import Listener
from sprawl.broker.local_broker import LocalBroker
from sprawl.edge.transport.tls_certificate import ServerCertificate
from sprawl.security.connection_limits import ConnectionCaps
from sprawl.security.sessions import Sessions


@dataclass(frozen=True, slots=True)
class Services:
    """``listener`` reports commits and new messages. ``sessions`` is None without authentication."""

    broker: LocalBroker
    listener: Listener
    caps: ConnectionCaps
    sessions: Sessions | None
    certificate: ServerCertificate | None
    client_address: Callable[[str, int], str]
    is_own_host: Callable[[str, int], bool]
