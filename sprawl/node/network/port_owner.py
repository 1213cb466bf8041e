"""Identify the process that owns a local port, to explain a failed bind.

Each request is limited to ``PORT_OWNER_TIMEOUT_S`` and ``PORT_OWNER_BYTES_MAX``. Responses are
untrusted, so they are escaped and truncated before display.
"""

import json
import socket
from time import monotonic
from typing import Final

from msgspec import Struct

from sprawl.limits import PORT_OWNER_BYTES_MAX, PORT_OWNER_TIMEOUT_S
from sprawl.node.logs import escaped

_ID_CHARS_MAX: Final = 8
_ROLE_BY_PORT_FIELD: Final = {"http_port": "HTTP", "bind_port": "cluster"}
"""Maps the port fields of ``/status`` to their display names."""


class _Owner(Struct, frozen=True):
    node_id: str
    role: str
    pid: int


def owner_line(port: int, flag: str) -> str:
    """Describe the port's owner and suggest ``flag``. Return "" if the owner is unknown."""
    pid, process, own_ports = _owning_process(port)
    owner = _probe_ports(port, own_ports)
    hint = f"choose another with {flag}"
    if owner is not None:
        pid_text = f" (pid {pid or owner.pid})" if pid or owner.pid else ""
        short = escaped(owner.node_id)[:_ID_CHARS_MAX]
        return f"port {port} is the {owner.role} port of node {short}{pid_text}; {hint}"
    if pid:
        return f"it is held by process {pid} ({escaped(process)}); {hint}"
    return ""


def _probe_ports(port: int, own_ports: list[int]) -> _Owner | None:
    """Probe ``port``, then the other ports of the owning process.

    A health port does not report the node's other ports, so its response is only a fallback.
    """
    owner, role = None, "cluster"
    for candidate in dict.fromkeys((port, *own_ports)):
        if (status := _probe(candidate)) is None:
            continue
        if "node_id" not in status:
            role = "HTTPS" if candidate == port else role
            continue
        if candidate == port or _ROLE_BY_PORT_FIELD.keys() & status.keys():
            return _owner(status, _role(status, port))
        owner = owner or _owner(status, role)
    return owner


def _role(status: dict[str, object], port: int) -> str:
    """Return the role of ``port``. One that the response does not list is the health port."""
    return next(
        (role for name, role in _ROLE_BY_PORT_FIELD.items() if status.get(name) == port), "health"
    )


def _owner(status: dict[str, object], role: str) -> _Owner:
    pid = status.get("pid")
    return _Owner(str(status["node_id"]), role, pid if type(pid) is int else 0)


def _probe(port: int) -> dict[str, object] | None:
    """Return the ``/status`` or ``/health`` response if a Sprawl node serves the port."""
    for path in ("/status", "/health"):
        fields = _get_json(port, path)
        if fields is None:
            return None
        if isinstance(fields.get("node_id"), str) or "requires TLS" in str(fields.get("detail")):
            return fields
    return None


def _get_json(port: int, path: str) -> dict[str, object] | None:
    request = f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n"
    data = b""
    end_s = monotonic() + PORT_OWNER_TIMEOUT_S
    try:
        # Without a host, this tries the loopback addresses of IPv6 and IPv4.
        with socket.create_connection((None, port), PORT_OWNER_TIMEOUT_S) as link:
            link.sendall(request.encode())
            while len(data) < PORT_OWNER_BYTES_MAX and (part := link.recv(16_384)):
                data += part
                link.settimeout(max(end_s - monotonic(), 1e-3))
    except OSError:
        # Without a response, the owner cannot be identified.
        if not data:
            return None
    _, _, body = data.partition(b"\r\n\r\n")
    start, end = body.find(b"{"), body.rfind(b"}")
    try:
        fields = json.loads(body[start : end + 1]) if start >= 0 else None
    except ValueError:
        fields = None
    return fields if isinstance(fields, dict) else {}


def _owning_process(port: int) -> tuple[int, str, list[int]]:
    """Return the owner's pid, name and listening ports. The pid is 0 if unknown."""
    import psutil

    try:
        connections = psutil.net_connections("inet")
    except psutil.Error, OSError:
        # macOS shows other processes' sockets to the superuser only.
        return 0, "", []
    bound = [(int(c.laddr.port), c.pid, c.status) for c in connections if c.laddr and not c.raddr]
    pid = next((pid for number, pid, _ in bound if number == port and pid), None)
    if not pid:
        return 0, "", []
    try:
        name = str(psutil.Process(pid).name())
    except psutil.Error:
        name = "unknown"
    listening = [
        number for number, owner, status in bound if owner == pid and status == psutil.CONN_LISTEN
    ]
    return pid, name, listening
