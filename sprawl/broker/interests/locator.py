"""Read the parts of the log in which a subscription knows its unsettled messages only by a range.

An edit, a restart or a failover leaves such ranges, and so does a very long backlog. Retention
keeps all of a range until it has been read. A corrupt range is kept until delivery has passed it.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from sprawl import background
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.interests.blocked import Cause
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Unavailable

_INTERVAL_S: Final = 1.0
_CONCURRENT_PARTITIONS: Final = 4
# The steps of a subscription and partition in one round. A step examines about 256 KiB.
_STEPS_MAX: Final = 512
_RETRY_S: Final = 10.0


class UnsettledLocator:
    """Finds the offsets of unsettled messages, in the partitions for which retention asks."""

    def __init__(self, disk: DiskWaits) -> None:
        self._disk_waits: Final = disk
        self._searches: Final = asyncio.Semaphore(_CONCURRENT_PARTITIONS)
        self._requested: dict[Partition, list[LiveSubscription]] = {}
        # The event loop time at which a failed read is repeated.
        self._retry_s: dict[Partition, float] = {}

    async def run(self) -> None:
        """Serve the requests about once a second, until cancelled."""
        await background.every("broker.unsettled-offsets", _INTERVAL_S, self._run_round)

    def request(
        self, partition: Partition, subscriptions: Iterable[LiveSubscription]
    ) -> Cause | None:
        """Return why some settled messages are not known yet, if any are not.

        The search continues only while the caller repeats its request.
        """
        states = {live: live.native.locate_unsettled(partition, None)[0] for live in subscriptions}
        if reading := [live for live, state in states.items() if state == "reading"]:
            self._requested[partition] = reading
        if "invalid" in states.values():
            return Cause.INVALID_PROGRESS
        if reading and partition in self._retry_s:
            return Cause.UNREADABLE
        return None if all(state == "done" for state in states.values()) else Cause.READING

    async def _run_round(self) -> None:
        requested, self._requested = self._requested, {}
        now_s = asyncio.get_running_loop().time()
        self._retry_s = {
            key: at_s for key, at_s in self._retry_s.items() if now_s < at_s + _RETRY_S
        }
        due = [one for one in requested if self._retry_s.get(one, now_s) <= now_s]
        await asyncio.gather(*(self._search(one, requested[one]) for one in due))

    async def _search(self, partition: Partition, subscriptions: list[LiveSubscription]) -> None:
        try:
            async with self._searches:
                for live in subscriptions:
                    await self._advance(partition, live)
        except Unavailable:
            self._retry_s[partition] = asyncio.get_running_loop().time() + _RETRY_S
        else:
            self._retry_s.pop(partition, None)

    async def _advance(self, partition: Partition, live: LiveSubscription) -> None:
        native, page = live.native, None
        for _ in range(_STEPS_MAX):
            if live.is_closed:
                return
            state, want = native.locate_unsettled(partition, page)
            if state != "reading":
                return
            if want is None:
                await asyncio.sleep(0)
            elif (page := await self._disk_waits.page(want)).end <= want.offset:
                return
