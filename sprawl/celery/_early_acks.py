"""Run a task without ``acks_late`` at most once, and still acknowledge it with its outcome.

Celery acknowledges such a task when it starts, but only an ack can carry the outcome. In a queue with
a history, the worker therefore reports the start instead, and holds the ack until the task ends. If
the worker dies, the task is redelivered. The next worker finds in the history that a worker has lost
it, and acknowledges it with an error without running it.

| Event | The worker |
|---|---|
| The task has run for 5 ms | Reports the start, and pulls for the freed share of the prefetch limit |
| It exits while the task runs | Acknowledges the task with ``WorkerLostError`` |
| The previous attempt timed out, and its consumer's name is unknown or starts with ``celery@`` | The same |
| That attempt was requeued, or another kind of consumer had it | Runs the task |
"""

import asyncio
from collections.abc import Callable
from typing import Final, Literal

from sprawl.celery._task_errors import WORKER_LOST, TaskError
from sprawl.client import Client, LeasedMessage
from sprawl.client._worker_name import default_worker_name
from sprawl.client.lease import Lease
from sprawl.errors import SprawlError

PreviousAttempt = Literal["not_run", "lost", "unknown", "unavailable"]

_WORKER_PREFIX: Final = "celery@"
# The output of a lease whose ack is held. Its identity marks such a lease.
_HELD_OUTPUT: Final = WORKER_LOST.output
# A task that ends this soon needs no request for its start.
_START_DELAY_S: Final = 0.005
# In a cluster, a record follows the end of its attempt by about 0.1 s.
_RECORD_WAIT_S: Final = 5.0
_RECORD_POLL_S: Final = 0.1


def worker_name() -> str:
    """Return the name by which the history tells a Celery worker from other consumers."""
    return default_worker_name(_WORKER_PREFIX)


def is_held(lease: Lease) -> bool:
    """Return whether a lease is that of a running task, which must not be requeued."""
    return lease.output is _HELD_OUTPUT


class HeldAck:
    """The ack of a running task. If Celery forgets the task, this is freed and the lease expires.

    Args:
        soon: Calls a function on the client's event loop.
        on_started: Called on that loop, if the task is still running when its start is reported.
        on_finished: Called on that loop to send the ack.
    """

    def __init__(
        self,
        message: LeasedMessage,
        lease_s: float,
        *,
        soon: Callable[[Callable[[], None]], None],
        on_started: Callable[[], None],
        on_finished: Callable[[], None],
    ) -> None:
        self._lease = message.lease
        self._lease_s = lease_s
        self._soon = soon
        self._on_started = on_started
        self._on_finished = on_finished
        self._lease.output = _HELD_OUTPUT
        soon(self._schedule_start)

    def send(self, error: TaskError | None) -> None:
        """Acknowledge the task, from any thread."""

        def finish() -> None:
            self._lease.output = None if error is None else error.output
            self._on_finished()

        self._soon(finish)

    def _schedule_start(self) -> None:
        asyncio.get_running_loop().call_later(_START_DELAY_S, self._report_start)

    def _report_start(self) -> None:
        if is_held(self._lease):
            if self._lease.is_prefetched:
                self._lease.extend(self._lease_s)
            self._on_started()


async def find_previous_attempt(
    client: Client, subscription: str, message: LeasedMessage
) -> PreviousAttempt:
    """Return what happened to a redelivered task in its previous attempt.

    Returns:
        ``not_run`` if it was requeued or a consumer other than a worker had it, ``lost`` if it timed
        out in a worker, ``unknown`` if it has no record, or ``unavailable`` if no node has responded.
    """
    now = asyncio.get_running_loop().time
    deadline_s = now() + _RECORD_WAIT_S
    while now() < deadline_s:
        try:
            status = await client.status(message.id, subscription=subscription)
        except SprawlError as error:
            return "unavailable" if error.retryable else "unknown"
        if not status.has_history:
            return "not_run"
        for record in status.history[-1:]:
            if record.attempt + 1 == status.attempts:
                # After a failover, the record names no consumer.
                was_worker = record.worker is None or record.worker.startswith(_WORKER_PREFIX)
                return "lost" if record.outcome == "expired" and was_worker else "not_run"
        await asyncio.sleep(_RECORD_POLL_S)
    return "unknown"
