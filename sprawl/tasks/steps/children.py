"""Run child jobs as a job batch, and return their results to the parent.

Each child sends its result to the parent as a signal, before it is acknowledged. The job batch's final
job sends the signal that wakes the parent. Both names end in a random token, so that no other publisher
can imitate them. The broker rejects such a signal unless the job has stored that token.
"""

import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.client.lease import LeasedMessage
from sprawl.errors import Conflict, Expired, NotFound, TooLarge
from sprawl.tasks.exceptions import ChildFailed, StepError
from sprawl.tasks.steps.protocol import StepBroker, Wait, Write
from sprawl.tasks.steps.run import StepRun
from sprawl.tasks.submission import Submission, build_submission, task_headers

RESUME_TASK: Final = "sprawl.resume"
"""The built-in task of a job batch's final job."""

_PARENT_HEADER: Final = "sprawl-parent"
_RAW_PARENT_HEADER: Final = _PARENT_HEADER.encode()
_PARENT_REGEX: Final = re.compile(rb"([\w.-]+) ([\w-]+) ([0-9a-f]{32}) (\d{1,5})")
# A job batch that an operator cancels publishes no final job.
_POLL_S: Final = 900.0
_UNKNOWN_CAUSE: Final = "it was cancelled, or has failed or expired"


class ChildCall[R](Protocol):
    """The result of ``Task.call``."""

    @property
    def submission(self) -> Submission: ...

    def decode_result(self, value: object) -> R:
        """Convert a JSON value to the task's return type."""


class Parent(NamedTuple):
    """The fields of a child's header, in their order."""

    queue: str
    job_id: str
    token: str
    position: int


def parent_of(message: LeasedMessage) -> Parent | None:
    """Return the job that waits for this one, if any."""
    for name, value in message.raw_headers:
        if name == _RAW_PARENT_HEADER and (match := _PARENT_REGEX.fullmatch(value)):
            return Parent(match[1].decode(), match[2].decode(), match[3].decode(), int(match[4]))
    return None


async def notify_parent(
    broker: StepBroker, parent: Parent, result: object, *, is_last: bool
) -> None:
    """Send a child's result or, for the final job, the signal that wakes the parent."""
    name = _signal_name(parent.token, is_last=is_last)
    signal_id = name if is_last else f"{name}.{parent.position}"
    try:
        # The parent may have been cancelled or purged.
        with suppress(Expired, NotFound):
            await broker.signal_parent(parent.queue, parent.job_id, name, result, signal_id)
    except Conflict as error:
        if error.code != "job_finished":
            raise
    except TooLarge as error:
        raise StepError(f"cannot return the result to the parent job: {error}") from error


async def run_children[R](
    run: StepRun, name: str, calls: Sequence[ChildCall[R]]
) -> list[R | ChildFailed]:
    """Return the result or the failure of each call, suspending the job until all have ended."""
    if not calls:
        return []
    # Concurrent calls all submit their children before one of them suspends the job.
    with run.running():
        token = await _begin(run, name, len(calls))
        results = _signal_name(token, is_last=False)
        done = run.peek("step", f"{name}#done")
        children = [] if done else [_to_child(run, token, *one) for one in enumerate(calls)]
        # An ended job batch is deleted after a day, so submitting it again would repeat it.
        is_new = await run.find("step", f"{name}#started") is None and not run.signals(results)
        if is_new:
            await _submit(run, name, token, children)
    if done is None:
        causes = await _await_children(run, name, token, children, is_new=is_new)
        failed = {
            str(index): causes.get(index, _UNKNOWN_CAUSE)
            for index in range(len(calls))
            if f"{results}.{index}" not in run.signals(results)
        }
        write = Write("step", run.encode(failed, "the failures"), f"{name}#done")
        done = await run.store(write)
    if done is not None:
        failed = run.value_of(done)
    await run.find("step", f"{name}#done")

    def outcome_of(index: int, call: ChildCall[R]) -> R | ChildFailed:
        if (cause := failed.get(str(index))) is not None:
            return ChildFailed(f"child {index} of {name!r} has no result: {cause}", index)
        try:
            return call.decode_result(run.value_of(run.signals(results)[f"{results}.{index}"]))
        except TypeError as error:
            raise StepError(str(error)) from error

    return [outcome_of(*one) for one in enumerate(calls)]


async def _begin(run: StepRun, name: str, calls_count: int) -> str:
    """Return the token of some children. The step that stores it makes the job their parent."""
    value: dict[str, Any] = {"token": secrets.token_hex(16), "count": calls_count}
    if (entry := await run.find("step", name)) is None:
        run.message.raise_if_stopping()
        batch_id = _batch_id(run, value["token"])
        entry = await run.store(
            Write("step", run.encode(value, "a step"), name, job_batch=batch_id)
        )
    value = value if entry is None else run.value_of(entry)
    if (entry is not None and entry.job_batch is None) or value["count"] != calls_count:
        raise StepError(
            f"{name!r} has {calls_count} calls, unlike in an earlier run; compute them in a step"
        )
    return str(value["token"])


async def _submit(run: StepRun, name: str, token: str, children: Sequence[Submission]) -> None:
    headers = task_headers(RESUME_TASK, 0) | {_PARENT_HEADER: _header(run, token, 0)}
    final = build_submission(run.message.topic, headers, b"{}", {})
    try:
        await run.broker.submit_children(_batch_id(run, token), children, final)
        await run.store(Write("step", run.encode(None, "a step"), f"{name}#started"))
    except TooLarge as error:
        raise StepError(f"cannot start the child jobs: {error}") from error


async def _await_children(
    run: StepRun, name: str, token: str, children: Sequence[Submission], *, is_new: bool
) -> Mapping[int, str]:
    """Return the causes of the failures, once the results of all other children are known."""
    batch_id, results = _batch_id(run, token), _signal_name(token, is_last=False)
    for number in count():
        wait_name = f"{name}#wait{number or ''}"
        if len(run.signals(results)) >= len(children):
            break
        # Only a job batch's status proves its end.
        causes = (
            None if is_new and not number else await run.broker.find_failures(batch_id, children)
        )
        if causes is not None:
            await run.refresh()
            return causes
        await run.wait(Wait(wait_name, _signal_name(token, is_last=True), None, _POLL_S))
    return {}


def _to_child(run: StepRun, token: str, index: int, call: ChildCall[object]) -> Submission:
    submission = call.submission
    if submission.using is not None or submission.is_replacement:
        raise StepError("the options using and debounce_s do not apply to a child job")
    message = submission.message
    headers = {
        **(message.headers or {}),
        JOB_ID_HEADER: str(message.idempotency_key),
        _PARENT_HEADER: _header(run, token, index),
    }
    key = run.message.key if message.key is None else message.key
    return submission._replace(message=replace(message, headers=headers, key=key))


def _batch_id(run: StepRun, token: str) -> str:
    return f"{run.message.job_id}.{token}"


def _header(run: StepRun, token: str, index: int) -> str:
    return f"{run.message.topic} {run.message.job_id} {token} {index}"


def _signal_name(token: str, *, is_last: bool) -> str:
    return f"sprawl.{'resume' if is_last else 'result'}.{token}"
