"""Track how much of the log is synced to disk."""

import asyncio

from sprawl.limits import DISK_STUCK_S


class SyncProgress:
    """The synced log position, the tasks that wait for it, and stall detection."""

    def __init__(self, synced_lsn: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._synced_lsn = synced_lsn
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        # The last time at which the disk completed a sync or had nothing to sync.
        self._healthy_at_s = 0.0
        self._checked_at_s = 0.0

    async def wait(self, end_lsn: int) -> None:
        """Wait until the log is synced up to ``end_lsn``."""
        if end_lsn > self._synced_lsn:
            reached: asyncio.Future[None] = self._loop.create_future()
            self._waiters.append((end_lsn, reached))
            await reached

    def advance(self, end_lsn: int) -> None:
        """Record that the log is synced up to ``end_lsn``. Call ``wake_waiters`` afterwards."""
        self._synced_lsn, self._healthy_at_s = end_lsn, self._loop.time()

    def wake_waiters(self) -> None:
        """Resume the tasks whose position has been synced."""
        if self._waiters:
            waiters, self._waiters = self._waiters, []
            for wanted, reached in waiters:
                if wanted > self._synced_lsn:
                    self._waiters.append((wanted, reached))
                elif not reached.done():
                    reached.set_result(None)

    def check_stalled(self, head_lsn: int) -> bool:
        """Return True if data below ``head_lsn`` has waited ``DISK_STUCK_S`` without any sync.

        Call this every second. Data appended after an idle period counts as waiting since the
        previous call.
        """
        now_s = self._loop.time()
        if head_lsn <= self._synced_lsn or now_s - self._checked_at_s >= DISK_STUCK_S:
            # A long gap between checks, as when the process was paused, is not a disk stall.
            self._healthy_at_s = now_s
        self._checked_at_s = now_s
        return now_s - self._healthy_at_s >= DISK_STUCK_S
