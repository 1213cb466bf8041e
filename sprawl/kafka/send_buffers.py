"""Let a few consumers keep a whole Fetch response in their socket's send buffer.

A socket normally accepts only ``KERNEL_UNSENT_BYTES_MAX`` beyond the client's receive window, which
is small for Kafka's Java consumer. The node then copies the rest of each response, and wakes up to
write it in pieces.

A response has at most ``KAFKA_TURN_BYTES_MAX``, which is Linux's default limit for a send buffer.
"""

import fcntl
import socket
import struct
import sys
import time
from contextlib import ExitStack, suppress
from typing import Final

from sprawl.limits import (
    KAFKA_TURN_BYTES_MAX,
    KAFKA_WRITE_STALL_TIMEOUT_S,
    KERNEL_UNSENT_BYTES_MAX,
    UNSENT_BYTES_MAX,
)
from sprawl.system.portable import TCP_NOTSENT_LOWAT

_UNSENT_BYTES_MAX: Final = KAFKA_TURN_BYTES_MAX + KERNEL_UNSENT_BYTES_MAX
SOCKETS_MAX: Final = UNSENT_BYTES_MAX // 2 // KAFKA_TURN_BYTES_MAX
# Linux's ioctl for the bytes that a socket has not sent yet.
_SIOCOUTQNSD: Final = 0x894B
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class SendBuffers:
    """The sockets that have the higher limit. One keeps its place until its buffer has drained."""

    def __init__(self) -> None:
        self._sockets: Final[set[socket.socket]] = set()
        # Duplicates of closed sockets that are still sending, each with its monotonic deadline.
        self._lingering: Final[dict[socket.socket, float]] = {}

    def enlarge(self, sock: socket.socket) -> None:
        """Raise a socket's limit, unless too many have it. ``forget`` must precede its close."""
        if sys.platform == "linux" and len(self._sockets) + len(self._lingering) < SOCKETS_MAX:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _UNSENT_BYTES_MAX)
                self._sockets.add(sock)

    def shrink_drained(self, now_s: float) -> None:
        """Restore the normal limit of the sockets that are within it, and finish pending closes."""
        for sock in tuple(self._sockets):
            with suppress(OSError):
                if _is_drained(sock):
                    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX)
                    self._sockets.remove(sock)
        for sock, deadline_s in tuple(self._lingering.items()):
            with suppress(OSError):
                if not _is_drained(sock) and not sock.getsockopt(
                    socket.SOL_SOCKET, socket.SO_ERROR
                ):
                    if now_s < deadline_s:
                        continue
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            del self._lingering[sock]
            sock.close()

    def forget(self, sock: socket.socket, *, is_aborted: bool) -> None:
        """Prepare a socket's close, after which the kernel must not keep a large buffer unaccounted.

        If its buffer has not drained, an aborted socket is reset. Any other keeps its place until
        the client has read the responses, or for ``KAFKA_WRITE_STALL_TIMEOUT_S``.
        """
        if sock in self._sockets:
            self._sockets.remove(sock)
            with suppress(OSError):
                if not _is_drained(sock) and (is_aborted or not self._linger(sock)):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)

    def close(self) -> None:
        """Leave the unsent responses of closed sockets to the kernel, because the node is stopping."""
        while self._lingering:
            self._lingering.popitem()[0].close()

    def _linger(self, sock: socket.socket) -> bool:
        """Keep a socket open until it has drained. Return False if that is not possible."""
        with suppress(OSError), ExitStack() as on_error:
            duplicate = on_error.enter_context(sock.dup())
            duplicate.shutdown(socket.SHUT_WR)
            self._lingering[duplicate] = time.monotonic() + KAFKA_WRITE_STALL_TIMEOUT_S
            on_error.pop_all()
            return True
        return False


def _is_drained(sock: socket.socket) -> bool:
    unsent = fcntl.ioctl(sock.fileno(), _SIOCOUTQNSD, bytes(4))
    return int.from_bytes(unsent, sys.byteorder) <= KERNEL_UNSENT_BYTES_MAX
