"""Send the outcomes of members to the leaders of their job batches."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from sprawl._native import JobBatchTable, PendingOutcomes
from sprawl.broker.atomic_publish.writer import gather_outcomes
from sprawl.broker.operations.requests.job_batches import ReportMembers
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.client.job_ids import ORIGIN_HEADER
from sprawl.client.message import Message
from sprawl.delivery.subscriptions.live import LiveSubscription

_MEMBER_HEADER: Final = b"job-batch-member"


class MemberReports:
    """The destination of outcomes that belong to job batches. Each method may be repeated."""

    name: Final = "batch"
    awaits_commit: Final = True

    def __init__(self, slots: ServedSlots, router: OperationRouter) -> None:
        self._slots: Final = slots
        self._router: Final = router

    async def store(self, live: LiveSubscription, pending: PendingOutcomes) -> None:
        """Report the final outcomes that a subscription's progress has kept."""
        await self._send(pending.member_reports(live.number))

    async def report_purged(self, subscription_id: int, letters: Sequence[Message]) -> None:
        """Report the members among these purged dead letters."""
        members = [
            (headers[_MEMBER_HEADER], headers.get(ORIGIN_HEADER.encode(), b""))
            for letter in letters
            if _MEMBER_HEADER in (headers := dict(letter.raw_headers))
        ]
        await self._send(JobBatchTable.encode_purged(members, subscription_id))

    async def _send(self, reports: Sequence[tuple[int, bytes]]) -> None:
        """Return once the reports are durable, or raise the error of a leader."""
        if not reports:
            return
        by_leader = defaultdict[str | None, list[tuple[int, bytes]]](list)
        for report in reports:
            by_leader[self._slots.leader_of(report[0])[0]].append(report)
        requests = map(ReportMembers, by_leader.values())
        for error in filter(None, await gather_outcomes(self._router.run, requests)):
            raise error
