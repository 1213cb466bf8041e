"""Retry the log's writes on a full disk, and track whether the disk counts as full.

A write that lacks space first gets the reclaimable space, then the reserve, and is then retried every
second. The disk counts as full until no write is waiting and the reserve has been restored.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from sprawl.errors import DiskFull
from sprawl.limits import DISK_FULL_RETRY_S
from sprawl.log.store.log_store import LogStore


class FullDiskHandler:
    """Shared by the threads that write ``store``. ``on_change(is_full)`` runs on any of them."""

    def __init__(
        self, store: LogStore, stop: threading.Event, on_change: Callable[[bool], None]
    ) -> None:
        self.is_full = False
        self.failed_writes = 0
        self._store: Final = store
        self._stop: Final = stop
        self._on_change: Final = on_change
        self._lock: Final = threading.Lock()
        self._waiting_threads: Final[set[int]] = set()
        # Increases whenever space is returned to the file system.
        self._release_count = 0

    def retry(self, write: Callable[[], None]) -> bool:
        """Call ``write`` until it does not raise DiskFull. Return False if stopped before that."""
        while True:
            release_count = self._release_count
            try:
                write()
            except DiskFull:
                with self._lock:
                    self._waiting_threads.add(threading.get_ident())
                    if release_count == self._release_count:
                        self._release_space()
                if release_count == self._release_count and self._stop.wait(DISK_FULL_RETRY_S):
                    return False
            else:
                self._waiting_threads.discard(threading.get_ident())
                return True

    def restore_reserve(self) -> None:
        """Try to restore a released reserve, unless a write is waiting for space."""
        reserve = self._store.reserve
        with self._lock:
            if reserve.is_released and not self._waiting_threads:
                with suppress(DiskFull):
                    self._store.return_reclaimable_space()
                    reserve.restore()
                self._set_full(reserve.is_released)

    def _release_space(self) -> None:
        if not self._store.return_reclaimable_space():
            self.failed_writes += 1
            self._set_full(True)
            if self._store.reserve.is_released:
                return
            self._store.reserve.release()
        self._release_count += 1

    def _set_full(self, is_full: bool) -> None:
        if is_full != self.is_full:
            self.is_full = is_full
            self._on_change(is_full)
