"""Validate the submission of a job batch, and store it with its members, on its slot's leader."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from sprawl._native import JobBatchSubmission, JobBatchTable
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.atomic_publish.writer import not_committed
from sprawl.broker.job_batches.publisher import topic_layout
from sprawl.broker.job_batches.runner import JobBatchRunner
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.job_batches import ResolveSubscription
from sprawl.broker.operations.requests.topics import DescribeTopic, TopicDescription
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import offload_if_large
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.errors import Conflict, InvalidRequest, NotFound, SprawlError, error_for
from sprawl.limits import JOB_BATCHES_BYTES_MAX
from sprawl.security import rights
from sprawl.security.fair_share import FairShare, owner_of


class Submitter:
    """Stores new job batches."""

    def __init__(
        self,
        table: JobBatchTable,
        runner: JobBatchRunner,
        slots: ServedSlots,
        router: OperationRouter,
        topics: AtomicPublisher,
    ) -> None:
        self._table: Final = table
        self._runner: Final = runner
        self._slots: Final = slots
        self._now_ns: Final = slots.view.now_ns
        self._router: Final = router
        self._topics: Final = topics

    async def submit(self, batch_id: str, body: bytes, caller: Caller) -> bool:
        """Durably store a job batch and its members, or nothing. Return False for a duplicate."""
        run, author = secrets.randbits(64), _author_of(caller)
        parse = partial(JobBatchSubmission, batch_id, run, author, body, self._now_ns())
        submission = await offload_if_large(len(body), parse)
        self._slots.require(JobBatchTable.slot_of(batch_id))
        for topic in submission.topics:
            rights.require_publish(caller.principal, topic)
        store = partial(self._store, batch_id, submission, caller)
        return await self._runner.run_exclusively(batch_id, store)

    async def _store(self, batch_id: str, submission: JobBatchSubmission, caller: Caller) -> bool:
        if self._is_duplicate(batch_id, submission):
            return False
        author, slot = _author_of(caller), JobBatchTable.slot_of(batch_id)
        self._require_memory(submission, author)
        submission.set_subscription_ids(
            [await self._find_subscription(*source) for source in submission.sources()]
        )
        layouts = {
            name: topic_layout(await self._find_topic(name, caller)) for name in submission.topics
        }
        with _locating_errors(submission, is_final_job=True):
            for topic, _, _, messages in submission.assign_final_jobs(layouts):
                self._slots.engine.transactions.check_messages(topic, messages, self._now_ns())

        def record(transactional_id: str | None, offsets: list[int]) -> None:
            self._table.submit(submission, transactional_id, offsets, self._now_ns())
            self._runner.apply_changes(slot)

        with _locating_errors(submission, is_final_job=False):
            if members := submission.assign_members(layouts):
                await self._runner.publisher.publish(
                    slot, submission.run, members, record, author=author, address=caller.address
                )
            else:
                record(None, [])
        return True

    def _is_duplicate(self, batch_id: str, submission: JobBatchSubmission) -> bool:
        """Return whether the submission is stored. Raises Conflict if another one has its id."""
        if (relation := self._table.compare(submission)) == "different":
            raise Conflict(
                f"job batch {batch_id} exists with other jobs; use another id, or delete that one "
                "once it has ended or is cancelled",
                code="job_batch_conflict",
            )
        return relation == "duplicate"

    def _require_memory(self, submission: JobBatchSubmission, author: str) -> None:
        total_bytes, own_bytes = self._table.open_bytes(author)
        shares = FairShare(JOB_BATCHES_BYTES_MAX, "bytes of open job batches")
        owner = owner_of(author, next(iter(submission.topics), ""))
        shares.add(owner, own_bytes)
        shares.require(owner, total_bytes, submission.size_bytes)

    async def _find_subscription(self, name: str, topics: list[str]) -> int:
        """Return the id of a subscription that reads all of ``topics``."""
        try:
            number, unread = await self._router.run(ResolveSubscription(name, topics))
        except NotFound as error:
            detail = (
                f"{error.detail}; create it, or start its worker, before you submit a job batch"
            )
            raise NotFound(detail, code="subscription_not_found") from None
        if unread:
            raise InvalidRequest(
                f"subscription {name} does not read topic {unread[0]}, so the job batch would never "
                "finish; name the subscription that runs these jobs",
                code="invalid_member",
                location="/subscription",
            )
        return number

    async def _find_topic(self, name: str, caller: Caller) -> TopicDescription:
        """Describe a topic, and create it if a publish would."""
        table_epoch = self._slots.view.cluster.table_epoch
        with suppress(NotFound):
            return await self._router.run(DescribeTopic(name))
        rights.require_auto_create(caller.principal, name)
        with not_committed():
            return await self._topics.create_topic(caller, name, table_epoch)


def _author_of(caller: Caller) -> str:
    return "" if caller.principal is None else caller.principal.name


@contextmanager
def _locating_errors(submission: JobBatchSubmission, *, is_final_job: bool) -> Iterator[None]:
    """Make the error of a transaction's message point to that job in the submission."""
    try:
        yield
    except SprawlError as error:
        if not error.location:
            raise
        location = submission.locate(error.location, is_final_job)
        raise error_for(
            error.code, error.detail, location, retry_after_s=error.retry_after_s
        ) from error
