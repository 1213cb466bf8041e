"""Bind the node's ports first, so that a conflict between nodes is detected at once.

TCP sockets listen immediately, so early clients wait in the backlog. A bind failure raises
StartError, except on the default health port, which is skipped with a warning.
"""

import errno
import socket
import time
from dataclasses import dataclass, field, replace
from typing import Final

from sprawl.errors import StartError
from sprawl.limits import (
    KERNEL_UNSENT_BYTES_MAX,
    LISTEN_BACKLOG_MAX,
    TCP_KEEPALIVE_IDLE_S,
    TCP_KEEPALIVE_INTERVAL_S,
    TCP_KEEPALIVE_PROBES_MAX,
)
from sprawl.node.network.peer_settings import WILDCARDS, advertised_host
from sprawl.node.network.port_owner import owner_line
from sprawl.settings import Settings
from sprawl.settings.kafka_listeners import KafkaListener, kafka_listeners
from sprawl.system.portable import TCP_NOTSENT_LOWAT


@dataclass(slots=True)
class Ports:
    """A node's bound sockets. ``address`` is the host advertised to peers.

    ``bound_s`` is the monotonic time at which the cluster port began to listen.
    """

    http: list[socket.socket] = field(default_factory=list)
    health: list[socket.socket] = field(default_factory=list)
    cluster: list[socket.socket] = field(default_factory=list)
    kafka: dict[KafkaListener, list[socket.socket]] = field(default_factory=dict)
    sqs: list[socket.socket] = field(default_factory=list)
    address: str = ""
    warnings: list[str] = field(default_factory=list)
    bound_s: float = field(default_factory=time.monotonic)

    @property
    def http_port(self) -> int:
        """The bound HTTP port, even if the system assigned it."""
        return int(self.http[0].getsockname()[1])

    @property
    def health_port(self) -> int:
        """The health port, or 0 if there is none."""
        return int(self.health[0].getsockname()[1]) if self.health else 0

    def close_cluster(self) -> None:
        """Close the cluster port, so that peers find no node at this address."""
        _close(self.cluster)
        self.cluster = []

    def close(self) -> None:
        """Close all sockets that are still open."""
        for sockets in (self.http, self.health, self.cluster, self.sqs, *self.kafka.values()):
            _close(sockets)


_DUAL_STACK: Final = ""
_FLAGS: Final = {
    "SQS": "-sqsPort",
    "HTTP": "-httpPort",
    "health": "SPRAWL_HEALTH_PORT",
    "cluster": "-bindPort",
    "Kafka": "-kafkaPort",
    "named Kafka": "-kafkaListeners",
}
_ADDRESS_FLAGS: Final = {
    "SQS": "-httpAddr",
    "HTTP": "-httpAddr",
    "health": "-httpAddr",
    "cluster": "-bindAddr",
    "Kafka": "-httpAddr",
    "named Kafka": "-kafkaListeners",
}


def bind_ports(settings: Settings) -> Ports:
    """Bind the HTTP, cluster, Kafka, SQS and health ports in that order. On failure, close them all."""
    ports, listeners = Ports(), kafka_listeners(settings)
    try:
        host, is_shared = _client_host(settings), bool(settings.process_group)
        if is_shared:
            # The advertised port, on which clients reach the leader of a partition directly.
            ports.http = _listen("HTTP", host, 0)
        ports.http += _listen("HTTP", host, settings.http_port, is_shared=is_shared)
        ports.cluster = _bind_cluster(settings.bind_addr, settings.bind_port)
        ports.bound_s = time.monotonic()
        ports.address = advertised_host(settings, ports.cluster[0])
        if ":" in ports.address and host == "0.0.0.0":
            ports.warnings.append(
                f"this node advertises the IPv6 address {ports.address}, but -httpAddr={host} "
                "accepts only IPv4 clients; set -httpAddr=::"
            )
        for listener in listeners:
            _bind_kafka(ports, settings, listener)
        if port := settings.sqs_port:
            if own := _roles_by_port(ports, settings).get(port):
                raise _own_port(port, own)
            ports.sqs = _listen("SQS", host, port, is_shared=is_shared)
        _bind_health(ports, settings)
    except BaseException:
        ports.close()
        raise
    return ports


def _client_host(settings: Settings) -> str:
    return _DUAL_STACK if settings.is_dual_stack else settings.http_addr


def _bind_kafka(ports: Ports, settings: Settings, listener: KafkaListener) -> None:
    host, port = listener.host if listener.name else _client_host(settings), listener.port
    if own := _roles_by_port(ports, settings).get(port):
        raise _own_port(port, own)
    sockets = _listen("named Kafka" if listener.name else "Kafka", host, port)
    if host in WILDCARDS:
        host = settings.advertise_addr or ports.address
    address = listener.advertised or (f"[{host}]" if ":" in host else host)
    if ":" not in address.rpartition("]")[2]:
        address = f"{address}:{port}"
    is_duplicate = any(other.advertised == address for other in ports.kafka)
    ports.kafka[replace(listener, advertised=address)] = sockets
    if is_duplicate:
        raise StartError(
            f"two Kafka listeners advertise {address}; give {listener.name} its own address with "
            "-kafkaAdvertisedListeners"
        )


def _roles_by_port(ports: Ports, settings: Settings) -> dict[int, str]:
    roles = {settings.http_port or ports.http_port: "HTTP", settings.bind_port: "cluster"}
    roles |= {settings.sqs_port: "SQS"} if ports.sqs else {}
    return roles | {listener.port: "Kafka" for listener in ports.kafka}


def _bind_health(ports: Ports, settings: Settings) -> None:
    port = settings.health_port
    if port == 0:
        return
    is_given = settings.is_given("health_port")
    own = _roles_by_port(ports, settings).get(port)
    try:
        if own is None:
            ports.health = _listen("health", _client_host(settings), port, identify_owner=is_given)
            return
        failure = _own_port(port, own)
    except StartError as error:
        failure = error
    if is_given:
        raise failure
    ports.warnings.append(
        f"{failure.detail}; running without a health port, "
        f"/health and /metrics are on port {ports.http_port}"
    )


def _own_port(port: int, role: str) -> StartError:
    return StartError(
        f"Failed to bind to port {port}: address already in use; it is this node's {role} port"
    )


def _listen(
    role: str, host: str, port: int, *, identify_owner: bool = True, is_shared: bool = False
) -> list[socket.socket]:
    """Return a non-blocking listening socket for each address that ``host`` resolves to.

    ``role`` selects the flag that the error message suggests. With ``identify_owner``, the message
    also says which process is using the port. With ``is_shared``, the kernel divides connections
    among all processes that listen on it.
    """
    sockets: list[socket.socket] = []
    try:
        for family, address in _addresses(role, host, port):
            sock = socket.socket(family, socket.SOCK_STREAM)
            sockets.append(sock)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
            _bind(sock, family, (address[0], port))
            # If the system has assigned the port, the other addresses get the same one.
            port = sock.getsockname()[1]
            # Inherited by connections. It stops the kernel from buffering megabytes for a stalled
            # client.
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX)
            _enable_keepalive(sock)
            sock.listen(LISTEN_BACKLOG_MAX)
            sock.setblocking(False)
    except OSError as error:
        _close(sockets)
        raise _bind_error(role, host, port, error, identify_owner=identify_owner) from error
    return sockets


def _bind_cluster(host: str, port: int) -> list[socket.socket]:
    """Bind the cluster port for both TCP and UDP."""
    sockets: list[socket.socket] = []
    try:
        for family, address in _addresses("cluster", host, port):
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                sock = socket.socket(family, kind)
                sockets.append(sock)
                if kind == socket.SOCK_STREAM:
                    # Allow a restart while old connections are in TIME_WAIT.
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                _bind(sock, family, address)
                if kind == socket.SOCK_STREAM:
                    _enable_keepalive(sock)
                    sock.listen(LISTEN_BACKLOG_MAX)
                sock.setblocking(False)
    except OSError as error:
        _close(sockets)
        raise _bind_error("cluster", host, port, error, identify_owner=True) from error
    return sockets


def _enable_keepalive(sock: socket.socket) -> None:
    """Make the kernel close the connections of vanished clients. They inherit these options."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS has another name for the idle time.
    idle_option = vars(socket).get("TCP_KEEPIDLE") or vars(socket)["TCP_KEEPALIVE"]
    sock.setsockopt(socket.IPPROTO_TCP, idle_option, TCP_KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TCP_KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, TCP_KEEPALIVE_PROBES_MAX)


def _bind(sock: socket.socket, family: int, address: tuple[str, int]) -> None:
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    sock.bind(address)


def _addresses(role: str, host: str, port: int) -> list[tuple[int, tuple[str, int]]]:
    try:
        found = socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror as error:
        raise StartError(
            f"Failed to bind to {host}: {error.strerror}; "
            f"{_ADDRESS_FLAGS[role]} must name an address of this host"
        ) from error
    unique = dict.fromkeys((family, address[:2]) for family, _, _, _, address in found)
    return [(int(family), (str(host), int(number))) for family, (host, number) in unique]


def _bind_error(
    role: str, host: str, port: int, error: OSError, *, identify_owner: bool
) -> StartError:
    """Build the user-facing error for a failed bind.

    ``role`` selects the flag that the error message suggests. With ``identify_owner``, the message
    also says which process is using the port.
    """
    flag = _FLAGS[role]
    if error.errno == errno.EADDRINUSE:
        owner = owner_line(port, flag) if identify_owner else ""
        detail = f"Failed to bind to port {port}: address already in use"
        return StartError(
            f"{detail}; {owner or f'choose another with {flag}'}" if identify_owner else detail
        )
    why = (error.strerror or str(error)).lower()
    if error.errno == errno.EADDRNOTAVAIL:
        hint = f"{_ADDRESS_FLAGS[role]} must name an address of this host"
        return StartError(f"Failed to bind to {host} port {port}: {why}; {hint}")
    return StartError(f"Failed to bind to port {port}: {why}; choose another with {flag}")


def _close(sockets: list[socket.socket]) -> None:
    for sock in sockets:
        sock.close()
