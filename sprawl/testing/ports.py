"""Reserve loopback ports for test nodes."""

import socket
import sys
from contextlib import ExitStack, suppress
from typing import Final

HOST: Final = "127.0.0.1"
_ATTEMPTS_MAX: Final = 100


def reserve_port(cleanup: ExitStack) -> int:
    """Return a port that is free for TCP and UDP.

    On Linux, a socket stays bound to it until ``cleanup`` closes. A node can still listen there,
    but the kernel assigns the port to no other process, even while the node restarts.
    """
    for _ in range(_ATTEMPTS_MAX):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind((HOST, 0))
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            port: int = tcp.getsockname()[1]
            with suppress(OSError):
                udp.bind((HOST, port))
                if sys.platform == "linux":
                    cleanup.enter_context(tcp.dup())
                return port
    raise OSError(f"no free port on {HOST} after {_ATTEMPTS_MAX} attempts")
