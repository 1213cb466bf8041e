"""The operations that tasks need from a broker, and their implementation with a client."""

import asyncio
from base64 import b64decode
from collections.abc import AsyncGenerator, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol, TypedDict

from sprawl import outbox
from sprawl.client._values import TextLike
from sprawl.client.cancellation import Cancellation
from sprawl.client.durations import WholeSeconds
from sprawl.client.encryption import Encryption
from sprawl.client.job_ids import TASK_HEADER
from sprawl.client.job_status import JobStatus
from sprawl.client.job_steps import OutputEvent
from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.subscriptions import SubscriptionOptions, Subscriptions
from sprawl.client.sync import Client
from sprawl.client.validation import to_bytes
from sprawl.client.worker_setup import ensure_subscription
from sprawl.errors import Conflict, Expired, NotAllowed, NotFound
from sprawl.tasks.steps.connection import StepConnection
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


class StoredCall(NamedTuple):
    """The name of a job's task, and its arguments as JSON."""

    task: str
    payload: bytes


class _Scope(TypedDict, total=False):
    topic: str
    subscription: str


class Signal(NamedTuple):
    """A signal for a job. ``using`` is the connection whose outbox gets it, if any."""

    queue: str
    job: JobRef
    name: str
    value: object
    id: TextLike | None
    using: object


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

    async def stored_call(self, status: JobStatus) -> StoredCall | None:
        """Return a job's call, unless it was removed or the caller may not read it."""

    async def result(
        self, queue: str | None, job: JobRef, timeout_s: float, *, in_outbox: bool
    ) -> Any:
        """Wait for a job's result. With ``in_outbox``, also wait for the job to exist."""

    async def cancel(self, queue: str, job: JobRef) -> Cancellation:
        """Cancel a job."""

    async def signal(self, signal: Signal) -> None:
        """Send a signal, or add it to the outbox."""

    def add_signal(self, signal: Signal) -> None:
        """Add a signal to the outbox, from the calling thread."""

    async def output_url(
        self, queue: str, job: JobRef, ttl_s: WholeSeconds, *, in_outbox: bool
    ) -> str:
        """Return the URL of a job's output, for a browser."""

    async def timeline(self, queue: str, job: JobRef) -> list[TimelineEntry]:
        """Return a job's steps, waits and signals, with their values."""

    def output(self, queue: str, job: JobRef, *, in_outbox: bool) -> AsyncGenerator[OutputEvent]:
        """Follow a job's output until the job ends."""


class ClientBroker:
    """Implements ``Broker`` with a client, and creates each queue on its first use."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.client: Final = Client.from_env(**options)
        self.async_client: Final = self.client._client  # noqa: SLF001
        self._encryption: Encryption | None = options.get("encryption")
        self._scopes: dict[str, _Scope] = {}
        self._declaring: dict[tuple[object, str], asyncio.Task[_Scope]] = {}

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of the blocking client."""
        return self.client._loop.call(work)  # noqa: SLF001

    def enqueue(self, submission: Submission) -> JobRef:
        """Publish a job from the calling thread, or add it to the outbox."""
        queue, options = submission.queue, submission.to_publish_options()
        if submission.using is not None:
            return outbox.add(submission.using, queue, encryption=self._encryption, **options)
        if queue not in self._scopes:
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
        return await self.async_client.status(job, **await self._declare_once(queue))

    async def stored_call(self, status: JobStatus) -> StoredCall | None:
        """Get the call in a job's message, or else in its dead letter."""
        for message_id in filter(None, (status.id, status.dead_letter)):
            with suppress(Expired, NotAllowed, NotFound):
                found: Any = await self.async_client.get(f"/v1/messages/{message_id}")
                data = b64decode(found["base64"]) if "base64" in found else found["payload"] or b""
                task = str(found["headers"].get(TASK_HEADER))
                return StoredCall(task, self.decrypt(to_bytes(data), status.key))
        return None

    def decrypt(self, payload: bytes, key: bytes | str | None) -> bytes:
        """Return the plaintext of a stored payload."""
        return payload if self._encryption is None else self._encryption.decrypt(payload, key)

    async def result(
        self, queue: str | None, job: JobRef, timeout_s: float, *, in_outbox: bool
    ) -> Any:
        """Wait for a job's result."""
        scope = {} if queue is None else await self._declare_once(queue)
        return await self.async_client.result(
            job, timeout_s=timeout_s, wait_for_publish=in_outbox or None, **scope
        )

    async def cancel(self, queue: str, job: JobRef) -> Cancellation:
        """Cancel a job."""
        return await self.async_client.cancel(job, **await self._declare_once(queue))

    async def signal(self, signal: Signal) -> None:
        """Send a signal, or add it to the outbox."""
        queue, job, name, value, signal_id, using = signal
        if using is not None:
            await outbox.signal_async(using, job, name, value, **self._outbox_options(signal))
        else:
            scope = await self._declare_once(queue)
            await self.async_client.signal(job, name, value, id=signal_id, **scope)

    def add_signal(self, signal: Signal) -> None:
        """Add a signal to the outbox."""
        _, job, name, value, _, using = signal
        outbox.signal(using, job, name, value, **self._outbox_options(signal))

    def _outbox_options(self, signal: Signal) -> outbox.SignalOptions:
        return {"id": signal.id, "topic": signal.queue, "encryption": self._encryption}

    async def output_url(
        self, queue: str, job: JobRef, ttl_s: WholeSeconds, *, in_outbox: bool
    ) -> str:
        """Return the URL of a job's output, with a ticket."""
        scope = await self._declare_once(queue)
        return await self.async_client.output_url(
            job, ttl_s=ttl_s, wait_for_publish=in_outbox or None, **scope
        )

    async def timeline(self, queue: str, job: JobRef) -> list[TimelineEntry]:
        """Return a job's entries."""
        return await self.async_client.timeline(job, values=True, **await self._declare_once(queue))

    async def output(
        self, queue: str, job: JobRef, *, in_outbox: bool
    ) -> AsyncGenerator[OutputEvent]:
        """Follow a job's output."""
        scope = await self._declare_once(queue)
        async for event in self.async_client.output(
            job, wait_for_publish=in_outbox or None, **scope
        ):
            yield event

    def connect_steps(self) -> StepConnection:
        """Return the broker for the steps of the jobs that run on the current event loop."""
        return StepConnection(self.async_client, self._declare_once)

    async def declare(self, queue: str, admin: Subscriptions) -> None:
        """Create a queue unless it exists, so that an operator's edits survive."""
        try:
            topics = (await admin.get(queue)).config.topics
        except NotFound:
            await self._check_topic_is_unused(queue)
            await self.async_client.topics().put(queue, retention_acknowledged=True)
            await ensure_subscription(admin, queue, [queue], QUEUE_OPTIONS, update=False)
            return
        if queue not in topics:
            raise Conflict(
                f"subscription {queue} reads {', '.join(topics)}, so it cannot be a task queue; "
                "choose another name for the application or the queue",
                code="subscription_conflict",
            )

    async def _check_topic_is_unused(self, queue: str) -> None:
        """Reject a topic that has other messages than jobs, because a worker would remove them."""
        try:
            page: Any = await self.async_client.get(
                f"/v1/topics/{queue}/messages?from=earliest&limit=1"
            )
        except NotFound:
            return
        if any(TASK_HEADER not in message.get("headers", {}) for message in page["messages"]):
            raise Conflict(
                f"topic {queue} has messages that are not jobs of tasks, so it cannot be a task "
                "queue; choose another name for the application or the queue, or purge the topic",
                code="subscription_conflict",
            )

    async def _declare_once(self, queue: str) -> _Scope:
        """Create a queue on its first use, and return how a request about a job names it."""
        if queue in self._scopes:
            return self._scopes[queue]
        # Concurrent first uses on one loop share the requests, and their failure.
        key = asyncio.get_running_loop(), queue
        if (task := self._declaring.get(key)) is None:
            task = self._declaring[key] = asyncio.create_task(self._try_declare(queue))
            task.add_done_callback(lambda _: self._declaring.pop(key))
        scope = self._scopes[queue] = await asyncio.shield(task)
        return scope

    async def _try_declare(self, queue: str) -> _Scope:
        try:
            await self.declare(queue, self.async_client.subscriptions())
        except NotAllowed:
            # The caller may only publish. A worker creates the subscription, which starts at the
            # first message.
            return {"topic": queue}
        return {"subscription": queue}
