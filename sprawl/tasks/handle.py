"""Follow a job that has been enqueued."""

from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from typing import Final, cast

from sprawl.client import bounds
from sprawl.client._values import TextLike
from sprawl.client.cancellation import Cancellation
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_status import JobStatus
from sprawl.client.job_steps import OutputEvent
from sprawl.client.job_timeline import TimelineEntry
from sprawl.errors import Conflict, Expired, NotFound, invalid_parameter
from sprawl.tasks.broker import Broker, JobRef, Signal
from sprawl.tasks.signature import encode_losslessly


class JobHandle[R]:
    """A job whose result has the type ``R``. Each method has a form for ``async`` callers.

    Attributes:
        id: The job's id, with which ``App.job`` and ``Task.job`` find it in any process.
    """

    __slots__ = ("_broker", "_decode", "_in_outbox", "_queues", "_ref", "id")

    def __init__(
        self,
        broker: Broker,
        queues: Sequence[str],
        job_id: str,
        *,
        ref: JobRef | None = None,
        decode: Callable[[object], R] | None = None,
        in_outbox: bool = False,
    ) -> None:
        self.id: Final = job_id
        self._broker = broker
        self._queues = queues
        self._ref = ref or job_id
        self._decode = decode
        self._in_outbox = in_outbox

    def __repr__(self) -> str:
        return f"<JobHandle {self.id}>"

    def result(self, timeout_s: Seconds = bounds.CALL_TIMEOUT_S) -> R:
        """Wait for the job to finish, and return what its function has returned.

        A task that waits for another job's result keeps its place in the worker. If all places
        wait, none of those jobs starts, so give the awaited tasks their own queue and workers.

        Args:
            timeout_s: Time to wait, including the job's delay and retries. ``math.inf`` has no limit.

        Raises:
            HandlerFailed: The job has failed for the last time, or was cancelled.
            Timeout: It has not finished in time. It may still do so.
            NotFound: The job does not exist.
            Expired: No record of the job is left.
            TypeError: The result does not fit the function's return type.
        """
        return self._convert(self._broker.call(self._fetch_result(timeout_s)))

    async def result_async(self, timeout_s: Seconds = bounds.CALL_TIMEOUT_S) -> R:
        """Wait for the job's result. See ``result``."""
        return self._convert(await self._fetch_result(timeout_s))

    def status(self) -> JobStatus:
        """Return the job's state, attempts, error and progress.

        Raises:
            NotFound: The job does not exist, or is still in the outbox.
            Expired: No record of the job is left.
        """
        return self._broker.call(self.status_async())

    async def status_async(self) -> JobStatus:
        """Return the job's status. See ``status``."""
        return await self._broker.status(await self._find_queue(), self._ref)

    def cancel(self) -> Cancellation:
        """Cancel a waiting job, or ask a running one to stop.

        Returns:
            A result that is true if the job was cancelled. ``stopping`` is set if it is running.

        Raises:
            NotFound: The job does not exist, or is still in the outbox.
        """
        return self._broker.call(self.cancel_async())

    async def cancel_async(self) -> Cancellation:
        """Cancel the job. See ``cancel``."""
        return await self._broker.cancel(await self._find_queue(), self._ref)

    def signal(
        self,
        name: str,
        value: object = None,
        *,
        id: TextLike | None = None,  # noqa: A002
        using: object = None,
    ) -> None:
        """Send a signal, which the job receives with ``wait_for``, now or later.

        Args:
            name: The name that the job waits for.
            value: A value that can be encoded like an argument.
            id: The job receives one signal with this id, however often it is sent.
            using: A database connection. The signal is added to its transaction through the outbox.

        Raises:
            Conflict: The job has finished.
            NotFound: The job does not exist, or is still in the outbox and ``using`` is not given.
        """
        if using is None:
            return self._broker.call(self.signal_async(name, value, id=id))
        signal = Signal(self._only_queue(), self._ref, name, encode_losslessly(value), id, using)
        return self._broker.add_signal(signal)

    async def signal_async(
        self,
        name: str,
        value: object = None,
        *,
        id: TextLike | None = None,  # noqa: A002
        using: object = None,
    ) -> None:
        """Send a signal. See ``signal``."""
        queue = await self._find_queue() if using is None else self._only_queue()
        await self._broker.signal(
            Signal(queue, self._ref, name, encode_losslessly(value), id, using)
        )

    def timeline(self) -> list[TimelineEntry]:
        """Return the job's steps, waits and signals with their values, oldest first."""
        return self._broker.call(self.timeline_async())

    async def timeline_async(self) -> list[TimelineEntry]:
        """Return the job's timeline. See ``timeline``."""
        return await self._broker.timeline(await self._find_queue(), self._ref)

    def output(self) -> Iterator[OutputEvent]:
        """Yield the events of the job's output, from the first one until the job ends."""

        async def next_event() -> OutputEvent | None:
            return await anext(events, None)

        async def close() -> None:
            await events.aclose()

        events = self.output_async()
        try:
            while (event := self._broker.call(next_event())) is not None:
                yield event
        finally:
            self._broker.call(close())

    async def output_async(self) -> AsyncGenerator[OutputEvent]:
        """Follow the job's output. See ``output``."""
        queue = await self._find_queue()
        async with aclosing(
            self._broker.output(queue, self._ref, in_outbox=self._in_outbox)
        ) as found:
            async for event in found:
                yield event

    def output_url(self, ttl_s: WholeSeconds = 3600) -> str:
        """Return a URL with which a browser's ``EventSource`` follows this job's output, and no more.

        Args:
            ttl_s: Time for which the URL can connect and reconnect, at most a week.
        """
        return self._broker.call(self.output_url_async(ttl_s))

    async def output_url_async(self, ttl_s: WholeSeconds = 3600) -> str:
        """Return a URL for a browser. See ``output_url``."""
        queue = await self._find_queue()
        return await self._broker.output_url(queue, self._ref, ttl_s, in_outbox=self._in_outbox)

    def _only_queue(self) -> str:
        """Return the job's queue without a request, because a transaction must not wait for a node."""
        if len(self._queues) > 1:
            raise invalid_parameter(
                f"a signal with using needs the queue of job {self.id}; name it"
            )
        return self._queues[0]

    async def _fetch_result(self, timeout_s: Seconds) -> object:
        if not isinstance(seconds := to_seconds(timeout_s), int | float) or not seconds > 0:
            detail = f"timeout_s must be greater than 0, or math.inf for no limit, not {seconds!r}"
            raise invalid_parameter(detail)
        # The outbox's ids are unique, and their jobs may not be in any queue yet.
        is_unique = len(self._queues) > 1 and self.id.startswith(OUTBOX_ID_PREFIX)
        queue = None if is_unique else await self._find_queue()
        return await self._broker.result(queue, self._ref, seconds, in_outbox=self._in_outbox)

    def _convert(self, value: object) -> R:
        return cast("R", value) if self._decode is None else self._decode(value)

    async def _find_queue(self) -> str:
        """Return the queue that has the job. Another application may use the same id."""
        if len(self._queues) == 1:
            return self._queues[0]
        found, expired = [], []
        for queue in self._queues:
            try:
                await self._broker.status(queue, self._ref)
            except NotFound:
                continue
            except Expired:
                expired.append(queue)
            else:
                found.append(queue)
        if not (found := found or expired[:1]):
            detail = f"job {self.id} is in none of the queues {', '.join(self._queues)}"
            raise NotFound(detail, code="message_not_found")
        if len(found) > 1:
            detail = f"{' and '.join(found)} have a job {self.id}; name its queue"
            raise Conflict(detail, code="ambiguous_message_id")
        self._queues = found
        return found[0]
