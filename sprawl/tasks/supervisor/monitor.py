"""The supervision inside a worker process: its journal, its suspects and its limits.

A process is replaced if a suspect has waited 5 s for its other tasks, which may run for hours or
wait for the suspect.
"""

import asyncio
import math
import resource
import sys
import time
from collections.abc import Coroutine
from typing import Any, Final

from sprawl.client.lease import LeasedMessage
from sprawl.client.supervision import WorkerControl
from sprawl.client.worker import Worker
from sprawl.tasks.execution import task_name_of
from sprawl.tasks.supervisor.channel import Channel, Cleared, Connected, Replace, Settings
from sprawl.tasks.supervisor.gate import Gate
from sprawl.tasks.supervisor.journal import (
    SNAPSHOT_INTERVAL_S,
    Journal,
    Leased,
    Pulling,
    Record,
    Started,
)

# After this time, a suspect that waits for long tasks to end moves to a new process.
_GATE_WAIT_S_MAX: Final = 5.0
_THREAD_POLL_S: Final = 0.01


class Monitor:
    """Implements ``WorkerMonitor`` for the only worker of a process.

    Attributes:
        suspects: The limit of each suspect, by subscription and message id.
    """

    def __init__(
        self, worker: Worker, settings: Settings, journal: Journal, channel: Channel
    ) -> None:
        self._control = WorkerControl(worker, self)
        self.gate: Final = Gate(self._control.limit_concurrency)
        self.suspects: Final[dict[tuple[str, str], int]] = {}
        self._settings = settings
        self._journal = journal
        self._channel = channel
        self._connected: set[str] = set()
        self._pulls: dict[str, Pulling] = {}
        self._running: dict[int, tuple[Started, LeasedMessage]] = {}
        self._started_count = self._finished_count = 0
        self._has_requested_replacement = False

    def on_pull(self, subscription: str, pull_id: str, lease_s: float, acked: list[str]) -> None:
        """Record a pull, so that the supervisor can repeat it."""
        record = self._pulls[pull_id] = Pulling(subscription, pull_id, lease_s, acked)
        self._journal.append(record)
        if subscription not in self._connected:
            self._connected.add(subscription)
            self._channel.send(Connected(subscription, lease_s))

    def on_pull_end(self, subscription: str, pull_id: str, leased: list[str]) -> None:
        """Record the leases of a pull."""
        del self._pulls[pull_id]
        self._journal.append(Leased(subscription, pull_id, leased))

    async def run[T](
        self,
        subscription: str,
        message: LeasedMessage,
        timeout_s: float | None,
        attempt: Coroutine[Any, Any, T],
    ) -> T:
        """Await an attempt, which is in the journal for as long as its code may run."""
        self._started_count = number = self._started_count + 1
        limit = self.suspects.get((subscription, message.id)) if self.suspects else None
        if limit is not None or not self.gate.try_enter():
            try:
                await self.gate.enter(number, limit or math.inf)
            except BaseException:
                attempt.close()
                # The worker may not have told its running jobs yet.
                message.lease.stop_reason = message.lease.stop_reason or "shutdown"
                raise
        lease, name = message.lease, task_name_of(message)
        record = Started(
            number,
            subscription,
            message.id,
            lease.ack_id,
            name,
            message.attempt,
            time.monotonic(),
            timeout_s,
        )
        self._running[number] = record, message
        self._journal.append(record)
        try:
            return await attempt
        finally:
            if lease.is_overdue and self._control.has_thread(message):
                await asyncio.shield(self._end_after_thread(number, message))
            else:
                self._end(number)
            if limit is not None and not message.is_stopping:
                self._channel.send(Cleared(subscription, message.id))

    async def _end_after_thread(self, number: int, message: LeasedMessage) -> None:
        """Keep a retry from overlapping a thread that has timed out. The supervisor may kill it."""
        self.gate.restrict(number, 1)
        while self._control.has_thread(message):  # noqa: ASYNC110 - the thread sets no event
            await asyncio.sleep(_THREAD_POLL_S)
        self._end(number)

    def _end(self, number: int) -> None:
        del self._running[number]
        self._journal.append(number)
        self._finished_count += 1
        self.gate.leave(number)

    async def watch(self) -> None:
        """Write snapshots, which also show that the event loop is running, and check the limits."""
        while True:
            self.write_snapshot()
            if not self._has_requested_replacement and (reason := self._find_exceeded_limit()):
                self._has_requested_replacement = True
                self._channel.send(Replace(reason))
            await asyncio.sleep(SNAPSHOT_INTERVAL_S)

    def write_snapshot(self) -> None:
        """Replace the journal's records with the current state."""
        records: list[Record] = [*self._pulls.values()]
        records += [Leased(name, "", ids) for name, ids in self._control.unsettled_ack_ids()]
        deadline_s = math.inf
        for record, message in self._running.values():
            record.ack_id = message.lease.ack_id  # A redelivery renews the lease with another id.
            deadline_s = min(deadline_s, record.deadline_s)
            records.append(record)
        self._journal.write_snapshot(records, deadline_s)

    def _find_exceeded_limit(self) -> str | None:
        settings = self._settings
        if settings.max_tasks and self._finished_count >= settings.max_tasks:
            return f"it has run {self._finished_count} tasks"
        # A process that has run nothing would be replaced by an equal one.
        if settings.max_memory and self._started_count and peak_bytes() > settings.max_memory:
            return f"its memory has reached {peak_bytes() >> 20} MiB"
        if self.gate.wait_s > _GATE_WAIT_S_MAX:
            return "a suspect of a crash is waiting for its other tasks"
        return None


def peak_bytes() -> int:
    """Return the largest resident memory that this process has had."""
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
