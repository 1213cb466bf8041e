"""Send an operation from the coordinator to the leaders of a set of slots, and merge the results."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from sprawl.cloud.commit.slot_requests import (
    Append,
    GetRemainder,
    SlotOperation,
    SlotReport,
    SlotRequest,
)
from sprawl.cloud.commit.slot_service import SlotService
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.plan.permits import Epochs
from sprawl.cloud.plan.window_queries import ALL_SLOTS
from sprawl.errors import SprawlError, Unavailable
from sprawl.rpc.leaders import call_leaders, no_leader_error

if TYPE_CHECKING:
    from sprawl.log.tiering_source import TieringSource

LEADER_WAIT_S: Final = 5.0
"""How long a request waits for a leader change to finish."""
RETRY_INTERVAL_S: Final = 0.1


class SlotsUnavailable(Unavailable):
    """The leader of at least one slot did not respond."""


class SlotLeaders:
    """Routes operations to slot leaders. ``require_leading`` checks the coordinator epoch."""

    def __init__(
        self,
        local: SlotService,
        disk: TieringSource,
        peers: Callable[[], Peers | None],
        require_leading: Callable[[int | None], None],
    ) -> None:
        self._local_service: Final = local
        self._disk: Final = disk
        self._peers: Final = peers
        self._require_leading: Final = require_leading
        self._last_error = ""

    async def require(
        self, operation: SlotOperation, epoch: int | None, slots: Collection[int] = ALL_SLOTS
    ) -> SlotReport:
        """Run an operation on all of ``slots``, or raise SlotsUnavailable."""
        report = await self.collect(operation, epoch, slots)
        if missing := set(slots).difference(report.slots):
            raise self.unavailable(missing)
        return report

    def unavailable(self, slots: Collection[int]) -> SlotsUnavailable:
        """Return the error for slots that ``collect`` left out."""
        return SlotsUnavailable(
            f"{len(slots)} slots, such as {min(slots)}, are unavailable: "
            f"{self._last_error or 'no leader is ready'}",
            code="no_leader",
            retry_after_s=1,
        )

    async def collect(
        self,
        operation: SlotOperation,
        epoch: int | None,
        slots: Collection[int] = ALL_SLOTS,
        *,
        waits: bool = True,
    ) -> SlotReport:
        """Run an operation on the available ``slots``. With ``waits``, retry the others briefly."""
        merged, left = SlotReport(), set(slots)

        async def attempt() -> None:
            self._require_leading(epoch)
            while left:
                self._last_error = ""
                calls = (self._call(*route, operation) for route in self._group_by_leader(left))
                reports = await asyncio.gather(*calls)
                self._require_leading(epoch)
                if not any(report.slots for report in reports):
                    raise self.unavailable(left)
                for report in reports:
                    merged.merge(report)
                    left.difference_update(report.slots)

        with suppress(SlotsUnavailable):
            await call_leaders(attempt, waits * LEADER_WAIT_S, RETRY_INTERVAL_S)
        return merged

    def _group_by_leader(self, slots: Collection[int]) -> list[tuple[str | None, Epochs]]:
        """Group slots by leader. None stands for this node."""
        led: list[tuple[str | None, Epochs]] = [(None, self._local_service.log.led_epochs())]
        if self._disk.is_replica and (peers := self._peers()) is not None:
            led += [(node_id, peers.uploads(node_id)) for node_id in peers.uploaders()]
        return [
            (node_id, wanted)
            for node_id, epochs in led
            if (wanted := {slot: epoch for slot, epoch in epochs.items() if slot in slots})
        ]

    async def _call(
        self, node_id: str | None, epochs: Epochs, operation: SlotOperation
    ) -> SlotReport:
        if isinstance(operation, Append):
            operation = Append({slot: operation.records[slot] for slot in epochs})
        try:
            report = last = await self._send(node_id, SlotRequest(dict(epochs), operation))
            while last.remainder:
                last = await self._send(
                    node_id, SlotRequest(dict(epochs), GetRemainder(last.remainder))
                )
                if not last.slots:
                    raise no_leader_error("a slot's leader changed")
                report.subscriptions |= last.subscriptions
        except SprawlError as error:
            if node_id is None and not isinstance(error, Unavailable):
                raise
            self._last_error = error.detail
            return SlotReport()
        return report

    async def _send(self, node_id: str | None, request: SlotRequest) -> SlotReport:
        if node_id is None or (peers := self._peers()) is None:
            return await self._local_service.serve(request)
        return await peers.call(node_id, request)
