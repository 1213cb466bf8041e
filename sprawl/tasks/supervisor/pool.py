"""The supervisor: keeps the worker processes running, enforces their limits and stops them."""

import asyncio
import math
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from sprawl.client._logging import get_logger
from sprawl.tasks.app import App
from sprawl.tasks.supervisor.channel import (
    Cleared,
    Connected,
    Drain,
    Failed,
    Interrupt,
    Message,
    Replace,
    Settings,
)
from sprawl.tasks.supervisor.journal import SNAPSHOT_INTERVAL_S, Holdings
from sprawl.tasks.supervisor.process import Ending, Environment, WorkerProcess, ending_of
from sprawl.tasks.supervisor.recovery import Recovery

_log: Final = get_logger("sprawl.tasks")

# The time in which a task can end by itself after its time limit.
_TIMEOUT_GRACE_S: Final = 1.0
# With the default drain timeout, these two end before Kubernetes sends SIGKILL.
_INTERRUPT_GRACE_S: Final = 3.0
_SETTLE_WAIT_S: Final = 1.5
_BLOCKED_S: Final = 2 * SNAPSHOT_INTERVAL_S
_UNREADY_S: Final = 10.0
_RESTART_DELAY_S: Final = 1.0
_FAILED_STARTS_MAX: Final = 3


class Pool:
    """The processes of one application.

    Attributes:
        error: Why the pool has stopped, unless it was asked to.
    """

    def __init__(self, app: App, settings: Settings, environment: Environment) -> None:
        self.error: str | None = None
        self._settings = settings
        self._environment = environment
        self._recovery = Recovery(app, settings.concurrency, self._broadcast)
        self._processes: list[WorkerProcess] = []
        self._requests: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        # The process that is being replaced, until it has exited.
        self._outgoing: WorkerProcess | None = None
        self._is_stopping = False
        self._interrupt_at_s = math.inf
        self._spawn_at_s = 0.0
        self._failed_starts_count = 0

    @property
    def is_ready(self) -> bool:
        """Whether any process has connected, takes new tasks and is not blocked."""
        recent_s = time.monotonic() - _UNREADY_S
        return any(
            one.lease_s and not one.is_draining and one.journal.snapshot_s > recent_s
            for one in self._processes
        )

    def stop(self, timeout_s: float) -> None:
        """Drain the processes, and interrupt the tasks that still run after ``timeout_s``."""
        self._is_stopping = True
        self._interrupt_at_s = min(self._interrupt_at_s, time.monotonic() + timeout_s)
        self._changed.set()

    async def run(self) -> None:
        """Supervise the processes until the pool has stopped and all of them have ended."""
        async with asyncio.TaskGroup() as group:
            while self._processes or not self._is_stopping:
                self._changed.clear()
                while self._needs_process():
                    await self._spawn(group)
                self._advance(time.monotonic())
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), SNAPSHOT_INTERVAL_S)
        if self._requests:
            await asyncio.wait(self._requests, timeout=_SETTLE_WAIT_S)

    async def _spawn(self, group: asyncio.TaskGroup) -> None:
        try:
            process = await WorkerProcess.spawn(self._settings, self._environment)
        except OSError as error:
            _log.warning("Cannot start a process: %s", error)
            self._delay_restart(f"could not be created: {error}", has_connected=False)
            return
        self._processes.append(process)
        for suspect in self._recovery.suspects.values():
            process.channel.send(suspect)
        group.create_task(self._follow(process))

    def _needs_process(self) -> bool:
        count = sum(one is not self._outgoing for one in self._processes)
        is_due = not self._is_stopping and time.monotonic() >= self._spawn_at_s
        return is_due and count < self._settings.processes

    def _advance(self, now_s: float) -> None:
        if self._is_stopping:
            self._advance_stop(now_s)
        else:
            self._advance_replacement(now_s)
        for process in self._processes:
            if process.ending is None:
                self._enforce_deadlines(process, now_s)

    def _advance_stop(self, now_s: float) -> None:
        kill_at_s = self._interrupt_at_s + _INTERRUPT_GRACE_S
        for process in self._processes:
            self._drain(process, kill_at_s)
            if now_s >= self._interrupt_at_s and not process.is_interrupted:
                process.is_interrupted = True
                process.channel.send(Interrupt())

    def _advance_replacement(self, now_s: float) -> None:
        """Replace one process at a time. It takes tasks until its successor has connected."""
        if (outgoing := self._outgoing) is None:
            self._outgoing = next((one for one in self._processes if one.replace_reason), None)
            if (chosen := self._outgoing) is not None:
                _log.info("Replacing process %d, because %s", chosen.pid, chosen.replace_reason)
                self._changed.set()
        elif sum(bool(one.lease_s) for one in self._processes) > self._settings.processes:
            self._drain(outgoing, now_s + self._settings.replace_timeout)

    def _drain(self, process: WorkerProcess, exit_by_s: float) -> None:
        process.exit_by_s = min(process.exit_by_s, exit_by_s)
        if not process.is_draining:
            process.is_draining = True
            process.channel.send(Drain())

    def _enforce_deadlines(self, process: WorkerProcess, now_s: float) -> None:
        journal, settings = process.journal, self._settings
        if now_s >= process.exit_by_s:
            description = "did not exit in time"
            if not self._is_stopping:
                description = (
                    f"was killed {settings.replace_timeout:g} s after it was replaced, "
                    f"because {process.replace_reason}"
                )
            process.kill(Ending(description, is_external=True))
            return
        snapshot_s, due_s = journal.snapshot_s, now_s - _TIMEOUT_GRACE_S
        is_blocked = now_s - snapshot_s > _BLOCKED_S
        if not snapshot_s or not (is_blocked or journal.deadline_s < due_s):
            return
        holdings = journal.read()
        if overdue := [run for run in holdings.running.values() if run.deadline_s < due_s]:
            # The loop has run since these deadlines, so no other task has kept them from ending.
            proven = [run for run in overdue if run.deadline_s < snapshot_s]
            numbers = frozenset(run.number for run in proven or overdue)
            description = "was killed at the time limit of a task"
            process.kill(Ending(description, overdue=numbers, is_blocked=not proven))
        elif now_s - snapshot_s > settings.blocked_timeout:
            description = f"was killed, because it was blocked for {settings.blocked_timeout:g} s"
            process.kill(Ending(description))
        elif is_blocked and process.lease_s and now_s >= process.extend_at_s:
            process.extend_at_s = math.inf
            self._send(self._extend(process, holdings))

    async def _extend(self, process: WorkerProcess, holdings: Holdings) -> None:
        try:
            await self._recovery.extend(holdings, process.lease_s)
        finally:
            process.extend_at_s = time.monotonic() + min(process.lease_s.values()) / 4

    async def _follow(self, process: WorkerProcess) -> None:
        """Handle a process's messages, and then its end."""
        receiving = asyncio.create_task(self._receive(process))
        status = await process.wait()
        # A subprocess in another process group may have inherited the socket.
        await asyncio.wait([receiving], timeout=SNAPSHOT_INTERVAL_S)
        receiving.cancel()
        process.close()
        self._processes.remove(process)
        if process is self._outgoing:
            self._outgoing = None
        holdings, ending = process.journal.read(), process.ending
        is_expected = status == 0 and not holdings.running
        if ending is None and not is_expected and self.error is None:
            ending = ending_of(status)
        if ending is not None:
            count = len(holdings.running)
            _log.warning(
                "Process %d %s; it had %d running task(s)", process.pid, ending.description, count
            )
        if not (holdings.running or process.is_draining):
            description = (ending or ending_of(status)).description
            self._delay_restart(description, has_connected=bool(process.lease_s))
        if self._is_stopping and ending is not None and ending.is_external:
            ending = None  # No task is to blame for a shutdown.
        self._send(self._recovery.settle(holdings, ending))
        self._changed.set()

    def _delay_restart(self, description: str, *, has_connected: bool) -> None:
        """Keep a process that ends without the help of a task from restarting in a loop."""
        self._spawn_at_s = time.monotonic() + _RESTART_DELAY_S
        self._failed_starts_count += not has_connected
        if self._failed_starts_count >= _FAILED_STARTS_MAX * self._settings.processes:
            self._fail(f"the processes end during their start; the last one {description}")

    async def _receive(self, process: WorkerProcess) -> None:
        async for message in process.channel.receive():
            match message:
                case Connected():
                    if not process.lease_s:
                        _log.info("Process %d is ready", process.pid)
                    process.lease_s[message.subscription] = message.lease_s
                    self._failed_starts_count = 0
                case Cleared():
                    self._recovery.clear(message)
                case Replace():
                    process.replace_reason = message.reason
                case Failed():
                    self._fail(message.error)
            self._changed.set()

    def _fail(self, error: str) -> None:
        self.error = self.error or error
        self.stop(self._settings.drain_timeout)

    def _broadcast(self, message: Message) -> None:
        for process in self._processes:
            process.channel.send(message)

    def _send(self, requests: Coroutine[Any, Any, None]) -> None:
        """Send requests in the background, so that an outage delays no restart."""
        task = asyncio.create_task(requests)
        self._requests.add(task)
        task.add_done_callback(self._on_sent)

    def _on_sent(self, task: asyncio.Task[None]) -> None:
        self._requests.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.warning("Cannot settle the leases of a process, so they will expire: %r", error)
