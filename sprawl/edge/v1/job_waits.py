"""The handler that waits for many jobs, and streams the status of each once it has ended."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from itertools import batched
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

_Ended = asyncio.Queue[tuple[int, Report | SprawlError | None]]


def wait(call: Call) -> Response:
    """Stream a line for each job that ends within the request's time."""
    request = decode(call.take_body(), WaitRequest)
    call.context.histories.check_capacity(call.client_name, len(request.jobs))
    return StreamingResponse(_lines(call, request), media_type="application/x-ndjson")


async def _lines(call: Call, request: WaitRequest) -> AsyncIterator[bytes]:
    loop, ended, left_count = asyncio.get_running_loop(), _Ended(), len(request.jobs)
    deadline_s, chunk = loop.time() + request.wait_s, bytearray()
    waiting = call.broker.spawn("edge.job-waits", _wait_for_all(call, request.jobs, ended))
    try:
        with call.context.histories.counting(call.client_name, left_count):
            # The head of the response tells the client that the node has accepted the request.
            yield b""
            while left_count:
                if ended.empty():
                    try:
                        async with asyncio.timeout_at(deadline_s):
                            index, result = await ended.get()
                    except TimeoutError:
                        return
                else:
                    index, result = ended.get_nowait()
                left_count -= 1
                if result is not None:
                    line = await _describe(call, index, result)
                    chunk += orjson.dumps(line, default=str, option=orjson.OPT_APPEND_NEWLINE)
                if ended.empty() or len(chunk) >= _CHUNK_BYTES:
                    yield bytes(chunk)
                    chunk.clear()
    finally:
        waiting.cancel()


async def _wait_for_all(call: Call, jobs: Sequence[AwaitedJob], ended: _Ended) -> None:
    limiter, table_epoch = asyncio.Semaphore(_LOOKUPS_AT_ONCE), call.view.cluster.table_epoch
    now_ns = call.view.now_ns()

    async def wait_for(index: int, job: AwaitedJob) -> None:
        began_ns = now_ns - int(job.waited_s * SECOND_NS) if job.waited_s else 0
        target = MessageTarget(
            job.id, job.topic, job.subscription, job.idempotency_key, began_ns=began_ns
        )
        try:
            report = await wait_for_end(call, target, limiter)
            ended.put_nowait((index, None if report.can_wait else report))
        except SprawlError as error:
            ended.put_nowait((index, await _confirmed(call, error, table_epoch)))
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception("request failed", extra={"path": call.url_path})
            ended.put_nowait(
                (index, InternalError("internal error; see the node's log for details"))
            )

    async with asyncio.TaskGroup() as group:
        for some in batched(enumerate(jobs), _LOOKUPS_AT_ONCE, strict=False):
            for index, job in some:
                group.create_task(wait_for(index, job))
            await asyncio.sleep(0)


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
