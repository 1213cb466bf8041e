"""Submit, describe, cancel and list job batches."""

import asyncio
import re
import time
from operator import attrgetter
from typing import Final

from msgspec import json

from sprawl import background
from sprawl._native import JobBatchTable
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.interests.service import Interests
from sprawl.broker.job_batches import access
from sprawl.broker.job_batches.lost_members import LostMembers
from sprawl.broker.job_batches.members import LocalMembers
from sprawl.broker.job_batches.reports import MemberReports
from sprawl.broker.job_batches.runner import JobBatchRunner, root_of
from sprawl.broker.job_batches.submission import Submitter
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.operations.requests.job_batches import (
    CancelJobBatch,
    DeleteJobBatch,
    DescribeJobBatch,
    FindCancelledMembers,
    FindJobBatch,
    JobBatchStatus,
    ListJobBatches,
    ReportMembers,
    State,
    SubmitJobBatch,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.tiers import Tiers
from sprawl.broker.transactions.served_slots import not_leader_error
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.slot_state import SlotState
from sprawl.errors import Conflict, NotAllowed, NotFound
from sprawl.limits import JOB_BATCH_CHECK_INTERVAL_S, JOB_BATCHES_ENDED_DISK_PERCENT
from sprawl.security import rights
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS
from sprawl.util.decoding import prepared

_ID_REGEX: Final = re.compile(r"[\w.-]+(~[\w.-]+)?", re.ASCII)
_ADVANCING_STATES: Final = frozenset({"running", "publishing", "cancelling"})
# How long the response to a cancellation waits for the leaders of the members' partitions.
_CANCEL_WAIT_S: Final = 5.0


class JobBatches:
    """The ``serve_`` methods run on a slot's leader, and the others on the node that gets a request."""

    def __init__(
        self,
        state: SlotState,
        router: OperationRouter,
        *,
        transactions: Transactions,
        standalone: StandaloneWriter,
        topics: AtomicPublisher,
        interests: Interests,
        tiers: Tiers,
        spawn: Spawn,
    ) -> None:
        table, slots = state.job_batches.table, transactions.slots
        self._table: Final = table
        self._slots: Final = slots
        self._delivery: Final = state.subscriptions
        self._router: Final = router
        self._tiers: Final = tiers
        self.runner: Final = JobBatchRunner(
            state.job_batches, transactions, standalone, router, spawn
        )
        self.members: Final = LocalMembers(slots, interests)
        self.reports: Final = MemberReports(slots, router)
        self._submitter: Final = Submitter(table, self.runner, slots, router, topics)
        self._lost_members: Final = LostMembers(table, self.runner, slots, router)

    async def run[Result](self, operation: Operation[Result], caller: Caller) -> Result:
        """Run a client's operation."""
        return await self._router.run(operation, caller)

    async def find(self, some_id: str, caller: Caller) -> JobBatchStatus | None:
        """Return the visible job batch with an id that may also be that of a job."""
        if not _ID_REGEX.fullmatch(some_id) or parse_message_id(some_id):
            return None
        # Nearly every id is that of a job.
        slot = JobBatchTable.slot_of(some_id)
        if self._router.leads(slot) and slot in self._slots and self._table.status(some_id) is None:
            return None
        return await self._router.run(FindJobBatch(some_id), caller)

    async def page(
        self, caller: Caller, prefix: str, after: str, state: State | None, limit: int
    ) -> tuple[list[JobBatchStatus], str | None]:
        """Return visible job batches after the id ``after``, and where the next page starts."""
        by_leader = self._slots.view.cluster.slots_by_leader()
        requests = (ListJobBatches(own, prefix, after, state, limit) for own in by_leader.values())
        pages = await asyncio.gather(*(self._router.run(one, caller) for one in requests))
        # A slot that has just moved can be in two pages.
        by_id = {one.id: one for listed, _ in pages for one in listed}
        found = sorted(by_id.values(), key=attrgetter("id"))
        ends = [end for _, end in pages if end is not None]
        end = min([*ends, found[limit - 1].id] if len(found) > limit else ends, default=None)
        return [one for one in found if end is None or one.id <= end], end

    async def maintain(self) -> None:
        """Find lost members and delete expired job batches. Without either kind, it sleeps."""
        expiry_ns: int | None = None

        async def step() -> None:
            nonlocal expiry_ns
            await self._lost_members.check()
            disk_bytes = self._tiers.disk_share_bytes(JOB_BATCHES_ENDED_DISK_PERCENT)
            expiry_ns = self._table.delete_expired(self._slots.view.now_ns(), disk_bytes)
            self.runner.apply_changes()
            self.runner.changed.clear()

        async def wait() -> None:
            if not self._table.is_watching:
                left_ns = None if expiry_ns is None else expiry_ns - self._slots.view.now_ns()
                await background.wait_for_event(
                    self.runner.changed, left_ns and left_ns / SECOND_NS
                )
            await asyncio.sleep(JOB_BATCH_CHECK_INTERVAL_S)

        await background.repeat("broker.job-batches", step, wait=wait)

    def gauges(self) -> dict[str, int]:
        """Count the job batches of this node."""
        open_count, held_count = self._table.counts()
        return {"job_batches_open": open_count, "job_batches_held": held_count}

    async def serve_submit(
        self, request: SubmitJobBatch, caller: Caller | None
    ) -> tuple[JobBatchStatus, bool]:
        """Durably store a job batch and its members. Return it, and whether it is new."""
        self._slots.require(JobBatchTable.slot_of(request.batch))
        is_new = await self._submitter.submit(
            request.batch, request.body, caller or Caller(None, "")
        )
        return await self._durable_status(request.batch), is_new

    async def serve_describe(
        self, request: DescribeJobBatch, principal: Principal | None
    ) -> JobBatchStatus:
        """Return a job batch that the caller may see, once it has stopped advancing or time is up."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + request.wait_s
        while (
            self._find(request.batch, principal).state in _ADVANCING_STATES
            and (left_s := deadline_s - loop.time()) > 0
            and not self._delivery.table.is_draining
        ):
            await self.runner.wait_for_state_change(request.batch, left_s)
        return await self._durable_status(request.batch)

    async def serve_find(self, batch_id: str, principal: Principal | None) -> JobBatchStatus | None:
        """Like ``serve_describe``, without waiting, and with None instead of a rejection."""
        try:
            self._find(batch_id, principal)
        except NotFound, NotAllowed:
            return None
        return await self._durable_status(batch_id)

    async def serve_cancel(
        self, request: CancelJobBatch, principal: Principal | None
    ) -> tuple[JobBatchStatus, int | None]:
        """Durably cancel a job batch, and wait briefly until its members are cancelled."""
        batch_id = request.batch

        async def cancel() -> JobBatchStatus:
            before = self._find_to_change(batch_id, principal)
            if not request.is_dry:
                self._table.cancel(batch_id, self._slots.view.now_ns())
                self.runner.apply_changes(JobBatchTable.slot_of(batch_id))
            return before

        self._find_to_change(batch_id, principal)
        before = await self.runner.run_exclusively(batch_id, cancel)
        if not request.is_dry:
            await self.runner.wait_for_work(batch_id, _CANCEL_WAIT_S)
        pending_count = before.total_counts.pending if before.ended_ns is None else None
        return await self._durable_status(batch_id), pending_count

    async def serve_resume(self, batch_id: str, principal: Principal | None) -> JobBatchStatus:
        """Durably make a job batch continue despite its failed members."""
        self._find_to_change(batch_id, principal)
        self._table.resume(batch_id, self._slots.view.now_ns())
        self.runner.apply_changes(JobBatchTable.slot_of(batch_id))
        return await self._durable_status(batch_id)

    async def serve_delete(self, request: DeleteJobBatch, principal: Principal | None) -> None:
        """Durably delete a job batch that has ended, and those that are nested in it."""
        batch_id = request.batch
        status = self._find_to_change(batch_id, principal)
        if batch_id != root_of(batch_id):
            detail = f"job batch {batch_id} is nested; delete {root_of(batch_id)} instead"
            raise Conflict(detail, code="job_batch_conflict")
        if status.ended_ns is None:
            detail = f"job batch {batch_id} is {status.state}; cancel it, or wait until it ends"
            raise Conflict(detail, code="job_batch_conflict")
        if not request.is_dry:
            self._table.delete(batch_id)
            self.runner.apply_changes(JobBatchTable.slot_of(batch_id))
            await self.runner.wait_durable()

    def serve_list(
        self, request: ListJobBatches, principal: Principal | None
    ) -> tuple[list[JobBatchStatus], str | None]:
        """Return the first matching job batches that the caller may see."""
        for slot in request.slots:
            if slot not in self._delivery.table.slots:
                raise not_leader_error(slot)
        text, end = self._table.page(request.prefix, request.after, request.state, request.limit)
        found = json.decode(text, type=prepared(list[JobBatchStatus]))
        return [one for one in found if access.may_see(principal, self._delivery, one)], end

    async def serve_report(self, request: ReportMembers) -> None:
        """Durably apply the outcomes of members."""
        started_s, now_ns = time.monotonic(), self._slots.view.now_ns()
        slots = [slot for slot, _ in request.reports]
        for slot in slots:
            self._slots.require(slot)
        unmatched = [
            slot for slot, data in request.reports if not self._table.apply_reports(data, now_ns)
        ]
        self.runner.apply_changes(*slots)
        await self.runner.wait_durable()
        for slot in unmatched:
            # A deposed leader does not know the newest members.
            await self._slots.confirm(slot, started_s)

    async def serve_find_cancelled(self, request: FindCancelledMembers) -> list[str]:
        """Return the message ids of those members whose job batches are durably cancelled."""
        started_s, slots = time.monotonic(), [slot for slot, _ in request.reports]
        for slot in slots:
            self._slots.require(slot)
        found = [one for _, data in request.reports for one in self._table.cancelled_among(data)]
        self.runner.apply_changes(*slots)
        await self.runner.wait_durable()
        # A deposed leader does not know the newest cancellations.
        await self._slots.confirm(slots[0], started_s)
        return found

    def _find(self, batch_id: str, principal: Principal | None) -> JobBatchStatus:
        self._slots.require(JobBatchTable.slot_of(batch_id))
        if (text := self._table.status(batch_id)) is None:
            detail = f"job batch {batch_id[:256]!r} does not exist, or ended long ago"
            raise NotFound(detail, code="job_batch_not_found")
        status = json.decode(text, type=prepared(JobBatchStatus))
        if not access.may_see(principal, self._delivery, status):
            raise rights.forbidden(principal, f"see job batch {batch_id!r}")
        return status

    def _find_to_change(self, batch_id: str, principal: Principal | None) -> JobBatchStatus:
        status = self._find(batch_id, principal)
        if not access.may_change(principal, self._delivery, status):
            raise rights.forbidden(principal, f"change job batch {batch_id!r}")
        return status

    async def _durable_status(self, batch_id: str) -> JobBatchStatus:
        status = self._find(batch_id, None)
        self.runner.apply_changes(JobBatchTable.slot_of(batch_id))
        await self.runner.wait_durable()
        return status
