"""The handler that waits for many jobs, and streams the status of each once it has ended."""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final

import orjson
from starlette.responses import Response, StreamingResponse

from sprawl.broker.leadership_check import confirm_slot_table, depends_on_replicated_state
from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.edge.request.call import Call
from sprawl.edge.request.json_body import decode
from sprawl.edge.schemas.job_status import AwaitedJob, WaitLine, WaitRequest
from sprawl.edge.v1.job_status import Report, describe, wait_for_end
from sprawl.errors import InternalError, SprawlError
from sprawl.limits import KIB
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.edge")
_LOOKUPS_AT_ONCE: Final = 32
_CHUNK_BYTES: Final = 64 * KIB

_Result = Report | SprawlError | None
"""The end of one wait. None means that the node stops."""


def wait(call: Call) -> Response:
    """Stream a line for each job that ends within the request's time."""
    request = decode(call.take_body(), WaitRequest)
    call.context.histories.check_capacity(call.client_name, len(request.jobs))
    return StreamingResponse(_lines(call, request), media_type="application/x-ndjson")


async def _lines(call: Call, request: WaitRequest) -> AsyncIterator[bytes]:
    loop, left_count, chunk = asyncio.get_running_loop(), len(request.jobs), bytearray()
    waits = _Waits(call)
    timer = loop.call_later(request.wait_s, waits.expire)
    try:
        with call.context.histories.counting(call.client_name, left_count):
            await waits.start(request.jobs)
            while left_count and (waits.ended or not waits.is_expired):
                if waits.ended and len(chunk) < _CHUNK_BYTES:
                    index, result = waits.ended.popleft()
                    left_count -= 1
                    if result is not None:
                        line = await _describe(call, index, result)
                        chunk += orjson.dumps(line, default=str, option=orjson.OPT_APPEND_NEWLINE)
                else:
                    # The head of the response tells the client that the node has accepted the request.
                    yield bytes(chunk)
                    chunk.clear()
                    await waits.wait()
            call.response_body.end_with(bytes(chunk))
    finally:
        timer.cancel()
        waits.cancel()


class _Waits:
    """The tasks that wait for the jobs of one request. ``ended`` has their unread results."""

    def __init__(self, call: Call) -> None:
        self.ended: Final[deque[tuple[int, _Result]]] = deque()
        self.is_expired = False
        self._call: Final = call
        self._table_epoch: Final = call.view.cluster.table_epoch
        self._started_ns: Final = call.view.now_ns()
        self._changed: Final = asyncio.Event()
        self._tasks: Final[list[asyncio.Task[None]]] = []

    async def start(self, jobs: Sequence[AwaitedJob]) -> None:
        """Start the waits, and let other work run between groups of them."""
        loop, is_large = asyncio.get_running_loop(), len(jobs) > _LOOKUPS_AT_ONCE
        limiter = asyncio.Semaphore(_LOOKUPS_AT_ONCE) if is_large else nullcontext()
        for index, job in enumerate(jobs):
            if index and not index % _LOOKUPS_AT_ONCE:
                await asyncio.sleep(0)
            work = self._wait_for(index, job, limiter)
            self._tasks.append(asyncio.Task(work, loop=loop, eager_start=True))

    async def wait(self) -> None:
        """Return once there is a result, or the request's time has passed."""
        if not (self.ended or self.is_expired):
            self._changed.clear()
            await self._changed.wait()

    def expire(self) -> None:
        self.is_expired = True
        self._changed.set()

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _wait_for(
        self, index: int, job: AwaitedJob, limiter: AbstractAsyncContextManager[object]
    ) -> None:
        call = self._call
        began_ns = self._started_ns - int(job.waited_s * SECOND_NS) if job.waited_s else 0
        target = MessageTarget(
            job.id, job.topic, job.subscription, job.idempotency_key, began_ns=began_ns
        )
        result: _Result
        try:
            report = await wait_for_end(call, target, limiter)
            result = None if report.can_wait else report
        except SprawlError as error:
            result = await _confirmed(call, error, self._table_epoch)
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception("request failed", extra={"path": call.url_path})
            result = InternalError("internal error; see the node's log for details")
        self.ended.append((index, result))
        self._changed.set()


async def _confirmed(call: Call, error: SprawlError, table_epoch: int) -> SprawlError:
    """Return ``error``, or a retryable one if it may result from a deposed leader's state."""
    try:
        if depends_on_replicated_state(error):
            await confirm_slot_table(call.view, call.broker.peers, table_epoch)
    except SprawlError as stale:
        return stale
    return error


async def _describe(call: Call, index: int, result: Report | SprawlError) -> WaitLine:
    try:
        if isinstance(result, Report):
            return {"index": index, "status": await describe(call.execution(), result)}
    except SprawlError as error:
        result = error
    assert isinstance(result, SprawlError)
    return {"index": index, "error": dict(result.problem)}
