"""When a subscription's messages were last acknowledged, failed or lost. Kept in memory."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sprawl.limits import UNKNOWN_TASK_S
from sprawl.system.clock import SECOND_NS

_UNKNOWN_TASKS_MAX: Final = 16


class UnknownTask(NamedTuple):
    """The first and the last time at which a worker has returned a task, since one last ran it."""

    first_ns: int
    last_ns: int

    def is_current(self, now_ns: int) -> bool:
        """Return False if the returns have stopped, for example because its jobs were cancelled."""
        return now_ns - self.last_ns < UNKNOWN_TASK_S * SECOND_NS


@dataclass(slots=True, kw_only=True)
class Outcomes:
    """The recent results of deliveries. Times are in Unix nanoseconds, or 0 for never.

    - ``nacks``, ``timeouts``, ``dead_letters``: counts since the last ack. The first failure among
      them was at ``failing_since_ns``, and the last at ``failed_ns``.
    - ``longest_ack_wait_ns``: the longest time for which messages were leased until the next ack.
    - ``dead_letter_error``: the error code for the pending dead letters, or empty.
    - ``unknown_tasks``: by name, a bounded number of the tasks that workers return as unknown.
    """

    acked_ns: int = 0
    failing_since_ns: int = 0
    failed_ns: int = 0
    nacks: int = 0
    timeouts: int = 0
    dead_letters: int = 0
    lost_ns: int = 0
    dropped_ns: int = 0
    awaiting_ack_since_ns: int = 0
    longest_ack_wait_ns: int = 0
    dead_letter_error: str = ""
    unknown_tasks: dict[str, UnknownTask] = field(default_factory=dict)

    def record(self, counts: list[int], in_flight: int, now_ns: int) -> None:
        """Add the increments from ``Subscription.take_counts``."""
        _, acks, nacks, timeouts, dead_letters, lost, dropped, *_ = counts
        if acks:
            wait_ns = now_ns - (self.awaiting_ack_since_ns or now_ns)
            self.longest_ack_wait_ns = max(self.longest_ack_wait_ns, wait_ns)
            self.acked_ns = now_ns
            self.failing_since_ns = self.nacks = self.timeouts = self.dead_letters = 0
        elif nacks or timeouts or dead_letters:
            self.failing_since_ns, self.failed_ns = self.failing_since_ns or now_ns, now_ns
            self.nacks += nacks
            self.timeouts += timeouts
            self.dead_letters += dead_letters
        if not in_flight:
            self.awaiting_ack_since_ns = 0
        elif acks or nacks or timeouts or not self.awaiting_ack_since_ns:
            self.awaiting_ack_since_ns = now_ns
        if lost:
            self.lost_ns = now_ns
        if dropped:
            self.dropped_ns = now_ns

    def record_unknown_task(self, name: str, now_ns: int) -> None:
        """Note that a worker has returned a task that it does not have."""
        tasks = {name: one for name, one in self.unknown_tasks.items() if one.is_current(now_ns)}
        if name in tasks or len(tasks) < _UNKNOWN_TASKS_MAX:
            tasks[name] = UnknownTask(tasks[name].first_ns if name in tasks else now_ns, now_ns)
        self.unknown_tasks = tasks

    def join(self, other: Outcomes) -> None:
        """Merge in the outcomes at another partition leader."""
        for name in ("acked_ns", "failed_ns", "lost_ns", "dropped_ns", "longest_ack_wait_ns"):
            setattr(self, name, max(getattr(self, name), getattr(other, name)))
        starts = (self.failing_since_ns, other.failing_since_ns)
        self.failing_since_ns = min(filter(None, starts), default=0)
        self.nacks += other.nacks
        self.timeouts += other.timeouts
        self.dead_letters += other.dead_letters
        self.dead_letter_error = self.dead_letter_error or other.dead_letter_error
        for name, theirs in other.unknown_tasks.items():
            own = self.unknown_tasks.get(name, theirs)
            self.unknown_tasks[name] = UnknownTask(
                min(own.first_ns, theirs.first_ns), max(own.last_ns, theirs.last_ns)
            )
