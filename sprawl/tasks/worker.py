"""Connect an application's tasks to the client's worker."""

import time
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Final, override

from sprawl.client._logging import get_logger
from sprawl.client.job_runner import AsyncHandler
from sprawl.client.lease import LeasedMessage
from sprawl.client.router import Router
from sprawl.client.subscriptions import Subscriptions
from sprawl.tasks.broker import ClientBroker
from sprawl.tasks.execution import (
    SUSPENDED,
    Attempt,
    Postponed,
    Rejected,
    prepare_attempt,
    task_name_of,
)
from sprawl.tasks.schedules import ScheduleSync
from sprawl.tasks.steps.connection import StepConnection
from sprawl.tasks.task import AnyTask

_log: Final = get_logger("sprawl.tasks")

_WARNING_INTERVAL_S: Final = 60

# A handler's thread gets a copy of the context.
_ATTEMPT: Final[ContextVar[Attempt]] = ContextVar("sprawl.tasks.attempt")


class TaskRouter(Router):
    """Runs ``async`` tasks on the worker's loop, and plain ones in its threads."""

    def __init__(self, app_name: str, tasks: Mapping[str, AnyTask], broker: ClientBroker) -> None:
        self._tasks = tasks
        self._broker = broker
        self._schedules = ScheduleSync(app_name, tasks, broker.async_client)
        self._steps: StepConnection | None = None
        self._warn_at_s = 0.0

    @override
    async def declare(self, subscription: str, admin: Subscriptions) -> None:
        await self._broker.declare(subscription, admin)

    @override
    async def maintain(self) -> None:
        await self._schedules.run()

    @override
    async def route(self, in_thread: AsyncHandler, message: LeasedMessage) -> object:
        if (steps := self._steps) is None or not steps.is_on_loop:
            steps = self._steps = self._broker.connect_steps()
        outcome: object = await prepare_attempt(self._tasks, message, steps)
        if isinstance(outcome, Attempt):
            _ATTEMPT.set(attempt := outcome)
            work = attempt.run_async() if attempt.task.is_async else in_thread(message)
            outcome = await attempt.conclude(work)
        elif isinstance(outcome, Postponed):
            self._warn_of_unknown_task(message)
            await self._schedules.cancel_if_removed(message)
        if isinstance(outcome, Postponed):
            message.nack(outcome.delay_s, reason=outcome.reason, untried=True)
        elif isinstance(outcome, Rejected):
            _log.error("Message %s is a dead letter: %s", message.id, outcome.reason)
            message.term(outcome.reason)
        elif outcome is not SUSPENDED:
            return outcome
        return None

    @override
    def __call__(self, message: object) -> object:
        return _ATTEMPT.get().run()

    @override
    def describe(self, message: LeasedMessage) -> str:
        job_id = message.idempotency_key or message.job_id
        return f"task {task_name_of(message)!r} (job {job_id!r}, message {message.id})"

    @override
    def timeout_s(self, message: LeasedMessage) -> float | None:
        task = self._task_of(message)
        return None if task is None else task.timeout_s

    @override
    def describe_failure(self, message: LeasedMessage, error: BaseException) -> str:
        task = self._task_of(message)
        return task.describe_failure(message, error) if task else message.lease.reason_for(error)

    @override
    def is_final_failure(self, message: LeasedMessage, error: BaseException) -> bool:
        task = self._task_of(message)
        return task is not None and task.is_final_failure(_number_of(message), error)

    @override
    def retry_delay_s(self, message: LeasedMessage) -> float | None:
        task = self._task_of(message)
        return None if task is None else task.retry_delay_s(_number_of(message))

    def _warn_of_unknown_task(self, message: LeasedMessage) -> None:
        if self._task_of(message) is None and (now_s := time.monotonic()) >= self._warn_at_s:
            self._warn_at_s = now_s + _WARNING_INTERVAL_S
            _log.warning(
                "Returning the unknown %s to %s; unless other workers run this task, "
                "import its module in that of the application",
                *(self.describe(message), message.topic),
            )

    def _task_of(self, message: LeasedMessage) -> AnyTask | None:
        return self._tasks.get(task_name_of(message) or "")


def _number_of(message: LeasedMessage) -> int:
    attempt = _ATTEMPT.get(None)
    if attempt is None or attempt.job.message is not message:
        return message.attempt
    return attempt.job.counted_attempt
