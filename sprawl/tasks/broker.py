"""The operations that tasks need from a broker, and their implementation with a client."""

from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from sprawl import outbox
from sprawl.client.cancellation import Cancellation
from sprawl.client.job_status import JobStatus
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.subscriptions import SubscriptionOptions, Subscriptions
from sprawl.client.sync import Client
from sprawl.client.worker_setup import ensure_subscription
from sprawl.errors import NotAllowed, NotFound
from sprawl.tasks.submission import Submission

QUEUE_OPTIONS: Final[SubscriptionOptions] = {
    "history": True,
    "order": "none",
    "fair": True,
    "max_attempts": 0,  # Workers apply the limit of each task.
}
"""The settings of a new queue's subscription."""

JobRef = Receipt | str
"""A job's receipt, or its id, which means the newest job with that id."""


class Broker(Protocol):
    """A cluster, or its replacement in a test. A ``queue`` has the form ``APP.QUEUE``."""

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that awaits only this broker's methods, and block until it ends."""

    def enqueue(self, submission: Submission) -> JobRef:
        """Store a job."""

    async def enqueue_async(self, submission: Submission) -> JobRef:
        """Store a job."""

    async def enqueue_many(self, queue: str, messages: Sequence[Outgoing]) -> Sequence[JobRef]:
        """Store jobs that neither replace others nor use the outbox."""

    async def status(self, queue: str, job: JobRef) -> JobStatus:
        """Return a job's status."""

    async def result(self, queue: str, job: JobRef, timeout_s: float, *, in_outbox: bool) -> Any:
        """Wait for a job's result. With ``in_outbox``, also wait for the job to exist."""

    async def cancel(self, queue: str, job: JobRef) -> Cancellation:
        """Cancel a job."""


class ClientBroker:
    """Implements ``Broker`` with a client, and creates each queue on its first use."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.client: Final = Client.from_env(**options)
        self.async_client: Final = self.client._client  # noqa: SLF001
        self._encryption = options.get("encryption")
        self._declared: set[str] = set()

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of the blocking client."""
        return self.client._loop.call(work)  # noqa: SLF001

    def enqueue(self, submission: Submission) -> JobRef:
        """Publish a job from the calling thread, or add it to the outbox."""
        queue, options = submission.queue, submission.to_publish_options()
        if submission.using is not None:
            return outbox.add(submission.using, queue, encryption=self._encryption, **options)
        if queue not in self._declared:
            self.call(self._declare_once(queue))
        return self.client.publish(queue, **options)

    async def enqueue_async(self, submission: Submission) -> JobRef:
        """Publish a job, or add it to the outbox."""
        queue, options, using = submission.queue, submission.to_publish_options(), submission.using
        if using is not None:
            return await outbox.add_async(using, queue, encryption=self._encryption, **options)
        await self._declare_once(queue)
        return await self.async_client.publish(queue, **options)

    async def enqueue_many(self, queue: str, messages: Sequence[Outgoing]) -> Sequence[JobRef]:
        """Publish jobs in batches."""
        await self._declare_once(queue)
        return await self.async_client.publish_batch(queue, messages)

    async def status(self, queue: str, job: JobRef) -> JobStatus:
        """Return a job's status."""
        await self._declare_once(queue)
        return await self.async_client.status(job, subscription=queue)

    async def result(self, queue: str, job: JobRef, timeout_s: float, *, in_outbox: bool) -> Any:
        """Wait for a job's result."""
        await self._declare_once(queue)
        return await self.async_client.result(
            job, timeout_s=timeout_s, subscription=queue, wait_for_publish=in_outbox or None
        )

    async def cancel(self, queue: str, job: JobRef) -> Cancellation:
        """Cancel a job."""
        await self._declare_once(queue)
        return await self.async_client.cancel(job, subscription=queue)

    async def declare(self, queue: str, admin: Subscriptions) -> None:
        """Create a queue unless it exists, so that an operator's edits survive."""
        try:
            await admin.get(queue)
        except NotFound:
            await self.async_client.topics().put(queue, retention_acknowledged=True)
            await ensure_subscription(admin, queue, [queue], QUEUE_OPTIONS, update=False)
        self._declared.add(queue)

    async def _declare_once(self, queue: str) -> None:
        if queue not in self._declared:
            # A caller may only have the right to publish. A worker then creates the subscription,
            # which starts at the first message.
            with suppress(NotAllowed):
                await self.declare(queue, self.async_client.subscriptions())
            self._declared.add(queue)
