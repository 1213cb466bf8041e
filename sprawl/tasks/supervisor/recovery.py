"""Decide which tasks are to blame for the end of a process, and settle all of its leases.

| Rule | Reason |
|---|---|
| Every ack id in the journal is released, with ``untried`` | A settled one is stale, so the journal needs no record of each ack |
| The ``Pull-Id`` of each pending pull is repeated | A response that was not read may hold leases |
| The leases of a process whose snapshot is late are extended | A task that holds the GIL would otherwise cost its neighbours an attempt |
| A timed-out thread's attempt fails only once the thread or its process has ended | Two attempts must not overlap |
| After a crash among N tasks, each runs among at most N / 4 | Running each of 100 long tasks alone would stall the queue |
| A first SIGKILL blames no task and sets no limit | The kernel or an operator may have sent it for another reason |
| Up to 10,000 suspects are kept in the supervisor's memory | The broker has no logic for tasks, and each supervisor needs only a few crashes |
"""

import asyncio
from collections.abc import Callable
from functools import cache, partial
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.job_runner import timeout_error
from sprawl.client.supervision import OrphanedLeases
from sprawl.errors import NotAvailable, NotFound, SprawlError
from sprawl.tasks.app import App
from sprawl.tasks.steps.protocol import StepRequest
from sprawl.tasks.steps.run import counted_attempt
from sprawl.tasks.supervisor.channel import Cleared, Suspect
from sprawl.tasks.supervisor.journal import Holdings, Started
from sprawl.tasks.supervisor.process import Ending

_log: Final = get_logger("sprawl.tasks")

# Each crash divides the number of tasks that run beside a suspect by this.
_DIVISOR: Final = 4
_SUSPECTS_MAX: Final = 10_000


class WorkerCrashed(Exception):
    """The error of an attempt that has ended its process."""


class Recovery:
    """Acts for the processes of one supervisor.

    Args:
        app: The application, for its connection and the retry policies.
        concurrency: The number of tasks that a process runs at once.
        broadcast: Sends a message to every process.

    Attributes:
        suspects: The jobs that were running in a crash and have not run to an end since.
    """

    def __init__(
        self, app: App, concurrency: int, broadcast: Callable[[Suspect | Cleared], None]
    ) -> None:
        self.suspects: Final[dict[tuple[str, str], Suspect]] = {}
        self._app = app
        self._concurrency = concurrency
        self._broadcast = broadcast
        self._leases_of = cache(partial(OrphanedLeases, app.connection.async_client))

    def clear(self, message: Cleared) -> None:
        """Forget a suspect."""
        if self.suspects.pop((message.subscription, message.message_id), None):
            self._broadcast(message)

    async def extend(self, holdings: Holdings, lease_s: dict[str, float]) -> None:
        """Extend the leases of a process whose event loop is blocked."""
        await asyncio.gather(
            *(
                self._leases_of(name).extend(holdings.ack_ids[name], s)
                for name, s in lease_s.items()
            )
        )

    async def settle(self, holdings: Holdings, ending: Ending | None) -> None:
        """Fail the attempts that have caused ``ending``, and release all other leases."""
        work = []
        culprits = [] if ending is None else self._blame(list(holdings.running.values()), ending)
        for run, error in culprits:
            _log.error(
                "Task %s (message %s) failed on attempt %d: %s",
                *(run.task, run.message_id, run.attempt, error),
            )
            holdings.ack_ids[run.subscription].discard(run.ack_id)
            work.append(self._fail(run, error))
        work += [self._leases_of(name).release(ids) for name, ids in holdings.ack_ids.items()]
        for pull in holdings.pulls.values():
            work.append(self._leases_of(pull.subscription).release_pull(pull.pull_id, pull.lease_s))
        await asyncio.gather(*work)

    def _blame(self, running: list[Started], ending: Ending) -> list[tuple[Started, Exception]]:
        """Return the runs that use an attempt. If the cause is unknown, make all of them suspects."""
        overdue = [run for run in running if run.number in ending.overdue]
        if ending.overdue and not ending.is_blocked:
            return [(run, timeout_error(run.timeout_s or 0)) for run in overdue]
        is_first = [(run.subscription, run.message_id) not in self.suspects for run in running]
        for run, is_new in zip(running, is_first, strict=True):
            # A single kill from outside must not reduce the capacity.
            is_unlimited = ending.is_external and is_new
            limit = self._concurrency if is_unlimited else max(len(running) // _DIVISOR, 1)
            self._add(Suspect(run.subscription, run.message_id, limit))
        if len(running) != 1 or (ending.is_external and is_first[0]):
            return []
        if overdue:
            return [(overdue[0], timeout_error(overdue[0].timeout_s or 0))]
        return [(running[0], WorkerCrashed(f"the worker process {ending.description}"))]

    def _add(self, suspect: Suspect) -> None:
        self.suspects[suspect.subscription, suspect.message_id] = suspect
        self._broadcast(suspect)
        if len(self.suspects) > _SUSPECTS_MAX:
            self.clear(Cleared(*next(iter(self.suspects))))

    async def _fail(self, run: Started, error: Exception) -> None:
        await self._leases_of(run.subscription).fail(run.ack_id, error, await self._delay_s(run))

    async def _delay_s(self, run: Started) -> float | None:
        """Return the delay before the next attempt, or None after the last."""
        if (task := self._app.tasks.get(run.task or "")) is None:
            return 0  # The process had imported newer code. The next one applies the limit.
        number = run.attempt
        if number > 1:
            request = StepRequest(run.ack_id, number, "supervisor", 1)
            try:
                result = await self._app.connection.connect_steps().send(run.subscription, request)
                number = counted_attempt(number, result.progress_attempt)
            except NotAvailable, NotFound:
                pass  # A cluster has no steps until its upgrade is finalized.
            except SprawlError:
                return 0
        return None if task.is_last_attempt(number) else task.retry_delay_s(number)
