"""Allocate ports for the processes that tests start.

The ports are below the ephemeral range (32768 and up on Linux, 49152 on macOS), so a killed node
finds its port free when it restarts. Each pytest-xdist worker has a range of its own.
"""

import itertools
import os
import socket
from typing import Final

_WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS_COUNT: Final = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_COUNT: Final = 20_000 // _WORKERS_COUNT
_FIRST: Final = 12_000 + _WORKER % _WORKERS_COUNT * _COUNT
# A port is reused only after the whole range was used. Concurrent runs start at different ports.
_numbers = itertools.count(os.getpid() * 997)


def free_port(count: int = 1) -> int:
    """The first of ``count`` consecutive ports that were free a moment ago."""
    while (ports := free_ports(count))[-1] != ports[0] + count - 1:
        pass
    return ports[0]


def free_ports(count: int) -> list[int]:
    """Ports that were free a moment ago, on TCP and UDP of every address."""
    ports: list[int] = []
    for _ in range(_COUNT):
        if len(ports) == count:
            return ports
        port = _FIRST + next(_numbers) % _COUNT
        if _is_free(port):
            ports.append(port)
    raise OSError(f"fewer than {count} ports from {_FIRST} to {_FIRST + _COUNT} are free")


def _is_free(port: int) -> bool:
    try:
        with (
            socket.create_server(("", port)),
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
        ):
            udp.bind(("", port))
    except OSError:
        return False
    return True
