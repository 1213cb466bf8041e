"""Send the requests of a worker's running jobs through its client."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from sprawl.client._threads import running_loop, submit
from sprawl.client.admin_requests import decode_result
from sprawl.client.caller import Caller
from sprawl.client.client import Client
from sprawl.client.http import Request
from sprawl.client.job_batches import Job, JobBatch
from sprawl.client.urls import path_segment
from sprawl.errors import Conflict, Expired, NotAllowed, NotFound, SprawlError
from sprawl.limits import MIB, STEP_REQUESTS_MAX
from sprawl.tasks.exceptions import StepError
from sprawl.tasks.steps.protocol import StepRequest, StepResult
from sprawl.tasks.submission import Submission

_JSON_HEADERS: Final = (("Content-Type", "application/json"),)
_BODY_BYTES: Final = MIB
# One request can be encoded and sent while the other waits for its commit.
_REQUESTS_AT_ONCE: Final = 2
# In these states, no member is pending. The final job can run before the state is "completed".
_ENDED_STATES: Final = frozenset({"publishing", "completed", "cancelled"})
_encode: Final = msgspec.json.Encoder().encode


class _Results(msgspec.Struct):
    results: list[StepResult]


class StepConnection:
    """Implements ``StepBroker`` on the running loop. ``declare`` creates a queue."""

    def __init__(self, client: Client, declare: Callable[[str], Awaitable[object]]) -> None:
        self.replies: Final = client._replies  # noqa: SLF001
        self.loop: Final = asyncio.get_running_loop()
        self._client = client
        self._caller: Caller = client._caller  # noqa: SLF001
        self._declare = declare
        self._queued = defaultdict[str, deque[tuple[bytes, asyncio.Future[StepResult]]]](deque)
        self._senders_counts = defaultdict[str, int](int)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def is_on_loop(self) -> bool:
        """Whether the caller runs on the worker's loop."""
        return running_loop() is self.loop

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the worker's loop, from a handler's thread."""
        if self.is_on_loop:
            work.close()
            raise StepError("an async task must await the methods of current_job(), not block")
        return submit(self.loop, work)(None)

    def start_soon(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task on the worker's loop."""
        with suppress(RuntimeError):  # The loop has closed.
            self.loop.call_soon_threadsafe(lambda: self._start(work()))

    async def send(self, queue: str, request: StepRequest) -> StepResult:
        """Send a request together with those of the queue's other jobs."""
        result: asyncio.Future[StepResult] = self.loop.create_future()
        (queued := self._queued[queue]).append((_encode(request), result))
        if len(queued) == 1 and self._senders_counts[queue] < _REQUESTS_AT_ONCE:
            self._senders_counts[queue] += 1
            self._start(self._send_queued(queue))
        return await result

    async def signal_parent(
        self, queue: str, job_id: str, name: str, value: object, signal_id: str
    ) -> None:
        """Send a signal to a job."""
        await self._client.signal(job_id, name, value, id=signal_id, subscription=queue)

    async def submit_children(
        self, batch_id: str, children: Sequence[Submission], final: Submission
    ) -> None:
        """Store a job batch, with a nested one for each queue other than the first."""
        groups = _indexes_by_queue(children)
        for queue in groups:
            await self._declare(queue)
        (first, jobs), *others = (
            (queue, [_to_job(children[index]) for index in indexes])
            for queue, indexes in groups.items()
        )
        nested = [
            JobBatch(some, subscription=queue, on_failure="continue", id=f"q{number}")
            for number, (queue, some) in enumerate(others, 1)
        ]
        try:
            await self._client.submit_batch(
                batch_id,
                subscription=first,
                jobs=[*jobs, *nested],
                then=_to_job(final),
                on_failure="continue",
            )
        except Conflict as error:
            # An earlier run has submitted it with other generated ids, or the job is cancelled.
            if error.code != "job_batch_conflict":
                raise

    async def find_failures(
        self, batch_id: str, children: Sequence[Submission]
    ) -> Mapping[int, str] | None:
        """Return the causes of the first failed children, or None if the job batch has not ended."""
        try:
            status = await self._client.job_batches().get(batch_id)
        except NotFound:
            return {}  # It has ended over a day ago.
        if status.state not in _ENDED_STATES:
            return None
        groups, causes = list(_indexes_by_queue(children).items()), {}
        for member in status.failures:
            queue, indexes = groups[int(member.batch.partition("~q")[2] or 0)]
            causes[index := indexes[member.index]] = f"job {member.job_id} is {member.state}"
            with suppress(Expired, NotAllowed, NotFound):
                job = await self._client.status(member.job_id or "-", subscription=queue)
                causes[index] += f": {(job.error or job.reason)[:200]}"
        return causes

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := self.loop.create_task(work))
        task.add_done_callback(self._tasks.discard)

    async def _send_queued(self, queue: str) -> None:
        queued, target = (
            self._queued[queue],
            f"/v1/subscriptions/{path_segment(queue, 'queue')}:steps",
        )
        try:
            while queued:
                taken, size = [queued.popleft()], 0
                while queued and len(taken) < STEP_REQUESTS_MAX:
                    size += len(taken[-1][0])
                    if size + len(queued[0][0]) > _BODY_BYTES:
                        break
                    taken.append(queued.popleft())
                await self._exchange(target, taken)
        finally:
            self._senders_counts[queue] -= 1

    async def _exchange(
        self, target: str, taken: Sequence[tuple[bytes, asyncio.Future[StepResult]]]
    ) -> None:
        body = b'{"jobs":[%b]}' % b",".join(one for one, _ in taken)
        try:
            response = await self._caller.call_alone(
                Request("POST", target, _JSON_HEADERS, body, is_idempotent=True)
            )
            results = decode_result(response, _Results, "steps").results
            for (_, waiter), result in zip(taken, results, strict=False):
                if not waiter.done():
                    waiter.set_result(result)
        except SprawlError as error:
            for _, waiter in taken:
                if not waiter.done():
                    waiter.set_exception(error)
        finally:
            for _, waiter in taken:
                waiter.cancel()


def _indexes_by_queue(children: Sequence[Submission]) -> dict[str, list[int]]:
    groups: dict[str, list[int]] = {}
    for index, child in enumerate(children):
        groups.setdefault(child.queue, []).append(index)
    return groups


def _to_job(submission: Submission) -> Job:
    message = submission.message
    return Job(
        submission.queue,
        message.data,
        key=message.key,
        headers=message.headers,
        content_type=message.content_type,
        delay_s=message.delay_s,
        at=message.at,
    )
