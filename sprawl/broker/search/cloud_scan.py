"""Find an idempotency key in the uploaded messages that the local key index no longer covers.

That index has a disk budget, and a restore from the bucket lacks it. To bound the cost, the scan reads
only from the oldest message that a subscription has not settled. A scan saves its progress after each
page, which stays valid because an offset never gets another message.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable

from msgspec import Struct, field

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.lookup import Position, TopicFilter
from sprawl.broker.pacing import paced
from sprawl.broker.topics.subscribers import subscriber_ids
from sprawl.common.native_types import ReadRequest
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict
from sprawl.limits import KEY_SCAN_RANGES_MAX, KEY_SCAN_S_MAX


class _Scanned(Struct):
    """A range of one partition that has been read, and the offsets in it that have the key."""

    start: int
    end: int
    newest_ns: int = 0
    matches: set[int] = set()


class CloudKeyScan(Struct, frozen=True):
    """Scans the led partitions. ``indexed_since_ns`` returns the time after which keys are indexed."""

    engine: Engine
    disk: DiskWaits
    delivery: Subscriptions
    indexed_since_ns: Callable[[], Awaitable[int]] | None
    _saved: OrderedDict[tuple[str, Partition], _Scanned] = field(default_factory=OrderedDict)

    async def find(self, key: str, is_wanted: TopicFilter) -> list[Position]:
        """Return the positions of the matches. Raises Conflict at the time limit, or Unavailable."""
        if self.indexed_since_ns is None:
            return []
        deadline_s, since_ns = time.monotonic() + KEY_SCAN_S_MAX, await self.indexed_since_ns()
        found: list[Position] = []
        has_read = False
        async for partition, start, end in self._unsettled_ranges(since_ns, is_wanted):
            scanned = self._saved.get((key, partition))
            if scanned is None or not scanned.start <= start <= scanned.end:
                scanned = _Scanned(start, start)
            while scanned.end < end and scanned.newest_ns <= since_ns:
                if has_read and time.monotonic() >= deadline_s:
                    raise Conflict(
                        f"the search for id {key[:64]!r} in the cloud tier took more than "
                        f"{KEY_SCAN_S_MAX} s; repeat the request to continue it, name its topic, "
                        "or use the id from its receipt",
                        code="search_limit_exceeded",
                    )
                page = await self.disk.page(ReadRequest(*partition, scanned.end, 0, end, 0))
                scanned.matches.update(await asyncio.to_thread(page.find_key, key))
                scanned.end, scanned.newest_ns, has_read = page.end, page.newest_ns, True
                self._save_progress((key, partition), scanned)
            found += [(*partition, offset) for offset in sorted(scanned.matches)]
        return found

    def _save_progress(self, search: tuple[str, Partition], scanned: _Scanned) -> None:
        self._saved[search] = scanned
        self._saved.move_to_end(search)
        if len(self._saved) > KEY_SCAN_RANGES_MAX:
            self._saved.popitem(last=False)

    async def _unsettled_ranges(
        self, until_ns: int, is_wanted: TopicFilter
    ) -> AsyncIterator[tuple[Partition, int, int]]:
        async for topic, partition, start, end in paced(
            self.engine.partitions.uploaded_ranges(until_ns)
        ):
            if is_wanted(topic):
                numbers = subscriber_ids(self.delivery, topic)
                floors = (self._floor(number, partition) for number in numbers)
                yield partition, max(start, min(floors, default=end)), end

    def _floor(self, number: int, partition: Partition) -> int:
        """Return the first offset that the subscription with id ``number`` may need."""
        live = self.delivery.table.find(number)
        if live is None or (floor := live.native.kept_from(partition)) is None:
            self.delivery.table.request_shard(number)
            return 0
        return floor
