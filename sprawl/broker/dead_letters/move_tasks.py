"""Track the move tasks of the SQS queues that this node owns.

A task runs on the node that received its request, and reports here after each batch. The table is
only in memory, so a new owner learns of the running tasks from their next reports.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from sprawl.broker.operations.requests.sqs_queues import MoveTask
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.errors import Conflict
from sprawl.system.clock import SECOND_NS

_TASKS_PER_QUEUE_MAX: Final = 10
_SILENCE_NS_MAX: Final = 60 * SECOND_NS


class MoveTasks:
    """The latest tasks of each queue, by subscription id, so that a reused name inherits none."""

    def __init__(self, table: SubscriptionTable, now_ns: Callable[[], int]) -> None:
        self._table: Final = table
        self._now_ns: Final = now_ns
        # Each task has the time of its last report.
        self._by_queue: dict[int, dict[str, tuple[MoveTask, int]]] = {}

    def latest(self, queue: str) -> list[MoveTask]:
        """Return a queue's tasks, newest first."""
        tasks = self._by_queue.get(self._table.get(queue).number, {})
        silent_before_ns = self._now_ns() - _SILENCE_NS_MAX
        return [
            replace(task, status="FAILED", failure="the node that ran the task has stopped")
            if task.is_active and reported_ns < silent_before_ns
            else task
            for task, reported_ns in reversed(tasks.values())
        ]

    def report(self, queue: str, task: MoveTask) -> MoveTask:
        """Store a task's progress, and return the task. Raises Conflict if another one is active."""
        number = self._table.get(queue).number
        known = self._by_queue.get(number, {}).get(task.id)
        if known is None:
            if any(other.is_active for other in self.latest(queue)):
                detail = f"queue {queue} already has a running move task"
                raise Conflict(detail, code="subscription_conflict")
            self._by_queue = {k: v for k, v in self._by_queue.items() if self._table.find(k)}
        elif known[0].status == "CANCELLING" and task.is_active:
            task = replace(task, status="CANCELLING")
        tasks = self._by_queue.setdefault(number, {})
        tasks[task.id] = task, self._now_ns()
        if len(tasks) > _TASKS_PER_QUEUE_MAX:
            del tasks[next(iter(tasks))]
        return task

    def cancel(self, queue: str, task_id: str) -> MoveTask | None:
        """Make a running task stop at its next report. Return it, or None if there is none."""
        for task in self.latest(queue):
            if (task.id, task.status) == (task_id, "RUNNING"):
                return self.report(queue, replace(task, status="CANCELLING"))
        return None
