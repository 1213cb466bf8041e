"""Delay this node's commit decisions while a backup takes its consistent cut.

While the gates of all leaders are closed, a transaction has either all of its commit markers or
none. Writes and aborts continue.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.delivery.transactions.table import TransactionTable
from sprawl.errors import Unavailable
from sprawl.limits import BACKUP_COMMIT_DELAY_S_MAX

_POLL_S: Final = 0.005


class CommitGate:
    """Blocks commits while it is closed. A commit that has waited for too long opens it."""

    def __init__(self, slots: ServedSlots, table: TransactionTable) -> None:
        self._slots: Final = slots
        self._table: Final = table
        self._opened: Final = asyncio.Event()
        self._opened.set()
        # The leader and epoch of the slots that this node led when the gate was closed.
        self._leadership: dict[int, tuple[str | None, int]] = {}

    @property
    def is_closed(self) -> bool:
        """Whether a commit must wait."""
        return not self._opened.is_set()

    async def close(self) -> None:
        """Block new commits, and wait until the decided ones are complete. Raises Unavailable."""
        self._opened.clear()
        self._leadership = self._leadership_of(self._slots.engine.led_slots())
        deadline_s = time.monotonic() + BACKUP_COMMIT_DELAY_S_MAX
        while self._may_have_incomplete_commits():
            if time.monotonic() >= deadline_s:
                detail = "a leader is still loading its slots or writing transaction markers"
                raise Unavailable(detail, retry_after_s=1)
            await asyncio.sleep(_POLL_S)

    def open(self) -> None:
        """Let commits continue."""
        self._opened.set()

    async def wait_until_open(self) -> None:
        """Wait for ``open``, or call it after the longest delay that a commit tolerates."""
        try:
            await asyncio.wait_for(self._opened.wait(), BACKUP_COMMIT_DELAY_S_MAX)
        except TimeoutError:
            self.open()

    async def require_no_commits(self, slots: Sequence[int]) -> None:
        """Raise Unavailable if any node may have decided a commit in ``slots`` since ``close``."""
        if not self.is_closed:
            detail = f"sealing the logs delayed a transaction for {BACKUP_COMMIT_DELAY_S_MAX} s"
            raise Unavailable(detail, retry_after_s=1)
        if slots:
            await self._slots.confirm(slots[0], time.monotonic())
        if self._leadership_of(slots) != self._leadership:
            raise Unavailable("a slot's leader changed", retry_after_s=1)

    def _leadership_of(self, slots: Sequence[int]) -> dict[int, tuple[str | None, int]]:
        return {slot: self._slots.leader_of(slot) for slot in slots}

    def _may_have_incomplete_commits(self) -> bool:
        records = map(self._table.by_id.__getitem__, self._table.open_ids)
        return any(one.is_committed for one in records) or self._slots.is_loading()
