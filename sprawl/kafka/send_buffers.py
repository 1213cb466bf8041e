"""Let a few consumers keep a whole Fetch response in their socket's send buffer.

A socket normally accepts only ``KERNEL_UNSENT_BYTES_MAX`` beyond the client's receive window, which
is small for Kafka's Java consumer. The node then copies the rest of each response, and wakes up to
write it in pieces.
"""

import fcntl
import socket
import struct
import sys
from contextlib import suppress
from typing import Final

from sprawl.limits import KAFKA_TURN_BYTES_MAX, KERNEL_UNSENT_BYTES_MAX, UNSENT_BYTES_MAX
from sprawl.portable import TCP_NOTSENT_LOWAT

_UNSENT_BYTES_MAX: Final = KAFKA_TURN_BYTES_MAX + KERNEL_UNSENT_BYTES_MAX
SOCKETS_MAX: Final = UNSENT_BYTES_MAX // 2 // KAFKA_TURN_BYTES_MAX
# Linux's ioctl for the bytes that a socket has not sent yet.
_SIOCOUTQNSD: Final = 0x894B
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class SendBuffers:
    """The sockets that have the higher limit. One keeps its place until its buffer has drained."""

    def __init__(self) -> None:
        self._sockets: Final[set[socket.socket]] = set()

    def enlarge(self, sock: socket.socket) -> None:
        """Raise a socket's limit, unless too many have it. ``forget`` must precede its close."""
        if sys.platform == "linux" and len(self._sockets) < SOCKETS_MAX:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _UNSENT_BYTES_MAX)
                self._sockets.add(sock)

    def shrink_drained(self) -> None:
        """Restore the normal limit of the sockets that are within it."""
        for sock in tuple(self._sockets):
            with suppress(OSError):
                if _is_drained(sock):
                    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX)
                    self._sockets.remove(sock)

    def forget(self, sock: socket.socket) -> None:
        """Release a closing socket's place. The kernel must not keep a large buffer after that."""
        if sock in self._sockets:
            self._sockets.remove(sock)
            with suppress(OSError):
                if not _is_drained(sock):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)


def _is_drained(sock: socket.socket) -> bool:
    unsent = fcntl.ioctl(sock.fileno(), _SIOCOUTQNSD, bytes(4))
    return int.from_bytes(unsent, sys.byteorder) <= KERNEL_UNSENT_BYTES_MAX
