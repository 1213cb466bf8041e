"""Sends a topic's messages to a WebSocket."""

from collections.abc import Callable
from typing import Protocol

from typing_extensions import disjoint_base

from sprawl._native import Credit, Reader

class _Socket(Protocol):
    @property
    def direct_write(self) -> Callable[[bytes], None] | None: ...
    @property
    def is_open(self) -> bool: ...
    @property
    def is_paused(self) -> bool: ...
    def send_frames(self, frames: bytes) -> None: ...
    def close(self, code: int, reason: str) -> None: ...

@disjoint_base
class SocketRead:
    """Writes a native reader's frames while there is credit and the write buffer is not full."""

    def __init__(
        self,
        socket: _Socket,
        reader: Reader,
        credit: Credit,
        *,
        fetch: Callable[[Reader, Callable[[bool], None]], bool],
        call_soon: Callable[[Callable[[], None]], object],
        now_ns: Callable[[], int],
    ) -> None: ...
    def deliver(self) -> None:
        """Send one batch, and schedule the next if there is more."""
