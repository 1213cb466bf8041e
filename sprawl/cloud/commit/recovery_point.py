"""A leader's part in advancing the transaction recovery point.

An idle leader would hold the point back, so all leaders upload their transactions up to a common
time. Each reports the end of the last window with transactional batches that it has built, and the
coordinator sends the highest of these times to all.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import groupby, islice
from typing import Final

from sprawl import background
from sprawl.cloud.commit.slot_scans import slot_of_subscription_key
from sprawl.cloud.commit.transaction_scans import TransactionScanner
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.permits import Epochs
from sprawl.errors import Unavailable
from sprawl.limits import OFFSET_HISTORY_UPLOAD_RECORDS
from sprawl.log.checkpoint.offset_history import obsolete_history_keys
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")
# A transaction with a marker before the point writes its other records within this time.
_COMPLETION_NS: Final = 5 * SECOND_NS
# Fewer obsolete records are not worth the seal that applies their tombstones.
_TRIM_BATCH: Final = 1_000


class RecoveryPoint:
    """Reports what this leader has yet to upload, and catches up with the other leaders."""

    def __init__(
        self,
        log: LocalLog,
        scanner: TransactionScanner,
        *,
        notify: Callable[[plan.Event], None],
        flush_receipts: Callable[[], Awaitable[None]],
    ) -> None:
        self.flush_receipts: Final = flush_receipts
        self._log: Final = log
        self._scanner: Final = scanner
        self._notify_planner: Final = notify
        self._wakeup: Final = asyncio.Event()
        self._oldest_local_ns: int | None = None
        self.point_ns = 0
        """The last point that the coordinator has announced. It may not be in the bucket yet."""
        self._cluster_target_ns = 0
        self._own_target_ns = 0
        # Windows below this LSN were uploaded to catch up. If they raised the target, the leaders
        # would keep each other uploading.
        self._catch_up_lsn = 0
        self._sealed_records_count = 0
        self._offsets_count_at_target = 0

    async def report(self, slots: Epochs) -> tuple[int | None, int]:
        """Return ``oldest_local_ns`` and ``upload_target_ns`` for a ``SlotReport``."""
        self._oldest_local_ns = await self._scanner.oldest_local_ns(slots)
        built, offsets_count = self._scanner.last_built, self._scanner.writes().offsets
        if built is not None and built.end_lsn > self._catch_up_lsn:
            self._own_target_ns = max(self._own_target_ns, built.newest_ns)
        if offsets_count - self._offsets_count_at_target >= OFFSET_HISTORY_UPLOAD_RECORDS:
            self._own_target_ns, self._offsets_count_at_target = self._log.now_ns(), offsets_count
        return self._oldest_local_ns, self._own_target_ns

    def request_uploads(self, target_ns: int) -> None:
        """Have all leaders upload their transactions up to a time, from the next report on."""
        self._own_target_ns = max(self._own_target_ns, target_ns)

    async def advance(self, point_ns: int, target_ns: int) -> None:
        """Checkpoint the transactions up to ``point_ns``, and schedule uploads up to ``target_ns``."""
        self.point_ns, self._cluster_target_ns = point_ns, target_ns
        self._wakeup.set()
        writes, windows = self._scanner.writes(), self._log.windows.all
        count = writes.records + writes.offsets
        is_sealed = bool(windows) and windows[-1].newest_ns > point_ns + _COMPLETION_NS
        if count != self._sealed_records_count and not is_sealed:
            # A leader that cannot seal its log must not keep the topics from being uploaded.
            with suppress(Unavailable):
                await self._log.disk.seal_until_now()
                self._sealed_records_count = count

    async def run(self) -> None:
        """Do the work that ``advance`` schedules, until cancelled."""
        await background.on_event("cloud.recovery-point", self._wakeup, self._run_scheduled_work)

    async def _run_scheduled_work(self) -> None:
        await self._request_uploads(self._cluster_target_ns)
        await self._trim_offset_history()

    async def _request_uploads(self, target_ns: int) -> None:
        if not self._oldest_local_ns or self._oldest_local_ns > target_ns:
            return
        log = self._log
        end_lsn = max((w.end_lsn for w in log.windows.all if w.oldest_ns <= target_ns), default=0)
        self._catch_up_lsn = max(self._catch_up_lsn, end_lsn)
        if end_lsn > log.engine.storage.tail_lsn():
            await log.disk.evict_memory()
        self._notify_planner(plan.Requested(end_lsn))

    async def _trim_offset_history(self) -> None:
        log = self._log
        obsolete = obsolete_history_keys(log.store.state, {*log.engine.led_slots()}, self.point_ns)

        def next_batch() -> list[bytes]:
            return list(islice(obsolete, _TRIM_BATCH))

        if len(keys := await asyncio.to_thread(next_batch)) < _TRIM_BATCH:
            return
        while keys:
            for slot, of_slot in groupby(keys, slot_of_subscription_key):
                log.engine.record_subscriptions(
                    slot, [(key, None) for key in of_slot], log.now_ns()
                )
            await log.disk.wait_until_synced(log.engine.head_lsn())
            keys = await asyncio.to_thread(next_batch)
        await log.disk.seal_until_now()
