"""Metric values per subscription, for a bounded number of subscriptions.

Every subscription is counted in exactly one series: its own or the shared one. Counts never move
between series, so their rates add up to the rate of the node. The same holds for the tasks within a
subscription's own series. The shared series names no tasks, because every caller may see it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import Final, NamedTuple

from sprawl.delivery.subscriptions.live import NEVER_NS
from sprawl.limits import (
    SUBSCRIPTION_SERIES_AGE_S,
    SUBSCRIPTION_SERIES_MAX,
    SUBSCRIPTION_TASK_SERIES_MAX,
    TASK_SERIES_IDLE_S,
    TASK_SERIES_MAX,
)
from sprawl.metrics.labeled import OTHER, Durations, SubscriptionValues, TaskValues
from sprawl.system.clock import SECOND_NS


class TaskCounts(NamedTuple):
    """A task's activity since the last collection. ``name`` is empty for the excess of many names."""

    name: str
    outcomes: Sequence[int]
    durations: tuple[Sequence[int], int]
    is_unknown: bool
    has_run: bool
    has_unrecorded_failure: bool


@dataclass(slots=True)
class Backlog:
    """Unacknowledged messages, and the earliest time from which one of them is deliverable."""

    messages: int = 0
    in_flight: int = 0
    due_ns: int = NEVER_NS
    dead_letters: int = 0
    due_messages: int = 0
    withheld: int = 0

    def add(self, other: Backlog) -> None:
        """Merge in the backlog of other partitions."""
        self.messages += other.messages
        self.due_messages += other.due_messages
        self.withheld += other.withheld
        self.in_flight += other.in_flight
        self.dead_letters += other.dead_letters
        self.due_ns = min(self.due_ns, other.due_ns)


@dataclass(slots=True)
class Series:
    """The counters of one label value, and its backlog as of the last complete pass."""

    topics: Sequence[str] = ()
    delivered: int = 0
    acked: int = 0
    redelivered: int = 0
    dead_lettered: int = 0
    failed: int = 0
    waits: Durations = field(default_factory=Durations)
    durations: Durations = field(default_factory=Durations)
    tasks: dict[str, TaskValues] = field(default_factory=dict)
    backlog: Backlog = field(default_factory=Backlog)
    stalled_ns: int = 0
    # The time of the last pass, and the acknowledgements until then.
    _measured_ns: int = 0
    _measured_acked: int = 0

    def set_backlog(self, backlog: Backlog, now_ns: int) -> None:
        """Store the result of a pass, and track for how long due messages have had no ack."""
        was_due = self.backlog.due_messages > 0 and backlog.due_messages > 0
        is_stalled = was_due and self.acked == self._measured_acked
        self.stalled_ns = self.stalled_ns + now_ns - self._measured_ns if is_stalled else 0
        self.backlog, self._measured_ns, self._measured_acked = backlog, now_ns, self.acked

    def values(self, now_ns: int) -> SubscriptionValues:
        """Return the values to export."""
        return SubscriptionValues(
            backlog=self.backlog.messages,
            in_flight=self.backlog.in_flight,
            oldest_age_s=round(max(0, now_ns - self.backlog.due_ns) / SECOND_NS, 3),
            delivered=self.delivered,
            acked=self.acked,
            redelivered=self.redelivered,
            dead_lettered=self.dead_lettered,
            dead_letter_depth=self.backlog.dead_letters,
            due=self.backlog.due_messages,
            withheld=self.backlog.withheld,
            failed=self.failed,
            stalled_s=round(self.stalled_ns / SECOND_NS, 3),
            waits=self.waits,
            durations=self.durations,
            tasks=self.tasks,
        )


class SubscriptionSeries:
    """Assigns series to subscriptions in arrival order, and later to those that fall behind."""

    def __init__(self) -> None:
        self._series_by_name: dict[str, Series] = {}
        self._shared_series: Final = Series()
        # The results of the pass in progress, and its oldest backlog without a series.
        self._backlogs_in_pass: dict[str, Backlog] = {}
        self._oldest_without_series: tuple[int, str] = (NEVER_NS, "")
        # The subscription that gets a series during this pass.
        self._promoted_name = ""
        # The named series of tasks. It includes those of dropped series until the pass ends.
        self._tasks_count = 0

    def of(self, name: str, topics: Sequence[str]) -> Series:
        """Return the series in which a subscription is counted."""
        if (series := self._series_by_name.get(name)) is None:
            is_reserved = self._promoted_name not in ("", name)
            if len(self._series_by_name) + is_reserved >= SUBSCRIPTION_SERIES_MAX:
                return self._shared_series
            series = self._series_by_name[name] = Series()
            self._backlogs_in_pass[name] = Backlog()
        series.topics = topics
        return series

    def count_task(self, series: Series, counts: TaskCounts, now_ns: int) -> None:
        """Add a task's outcomes to its own series if there is room, or else to the shared one."""
        name = counts.name or OTHER
        if name != OTHER and name not in series.tasks:
            if series is self._shared_series or not self._has_room_for_task(series):
                name = OTHER
            else:
                self._tasks_count += 1
        outcomes, durations, _ = series.tasks.get(name) or TaskValues()
        series.tasks[name] = TaskValues(
            tuple(map(add, outcomes, counts.outcomes, strict=True)),
            durations.plus(*counts.durations),
            now_ns,
        )

    def measure(self, name: str, topics: Sequence[str], backlog: Backlog) -> None:
        """Add a subscription's backlog to the pass in progress."""
        if self.of(name, topics) is self._shared_series:
            self._oldest_without_series = min(self._oldest_without_series, (backlog.due_ns, name))
            name = OTHER
        self._backlogs_in_pass.setdefault(name, Backlog()).add(backlog)

    def finish_pass(self, now_ns: int) -> None:
        """Publish the measured backlogs, and drop the series of subscriptions that were not seen."""
        measured, self._backlogs_in_pass = self._backlogs_in_pass, {}
        self._shared_series.set_backlog(measured.pop(OTHER, Backlog()), now_ns)
        self._series_by_name = {name: self._series_by_name[name] for name in measured}
        for name, backlog in measured.items():
            self._series_by_name[name].set_backlog(backlog, now_ns)
        self._promote_oldest(now_ns - SUBSCRIPTION_SERIES_AGE_S * SECOND_NS)
        self._drop_idle_tasks(now_ns - TASK_SERIES_IDLE_S * SECOND_NS)

    def _has_room_for_task(self, series: Series) -> bool:
        named_count = len(series.tasks) - (OTHER in series.tasks)
        return self._tasks_count < TASK_SERIES_MAX and named_count < SUBSCRIPTION_TASK_SERIES_MAX

    def _drop_idle_tasks(self, idle_ns: int) -> None:
        """Make room where a limit is reached, so that names that were used once block no others."""
        count = 0
        for series in self._series_by_name.values():
            if series.tasks and not self._has_room_for_task(series):
                series.tasks = {
                    name: one
                    for name, one in series.tasks.items()
                    if name == OTHER or one.active_ns >= idle_ns
                }
            count += len(series.tasks) - (OTHER in series.tasks)
        self._tasks_count = count

    def _promote_oldest(self, overdue_ns: int) -> None:
        """Free a series for an overdue subscription, at the cost of one that is not overdue."""
        (due_ns, name), self._oldest_without_series, self._promoted_name = (
            self._oldest_without_series,
            (NEVER_NS, ""),
            "",
        )
        if due_ns > overdue_ns:
            return
        if len(self._series_by_name) >= SUBSCRIPTION_SERIES_MAX:
            evicted, series = min(
                self._series_by_name.items(),
                key=lambda item: (-item[1].backlog.due_ns, item[1].delivered),
            )
            if series.backlog.due_ns <= overdue_ns:
                return
            self._shared_series.backlog.add(self._series_by_name.pop(evicted).backlog)
        self._promoted_name = name

    def items(self) -> list[tuple[str, Series]]:
        """Return every series with its label, including the shared one."""
        return [*self._series_by_name.items(), (OTHER, self._shared_series)]

    def values(
        self, now_ns: int, is_visible: Callable[[str, Sequence[str]], bool]
    ) -> dict[str, SubscriptionValues]:
        """Return the shared series, and each one whose name and topics ``is_visible`` accepts."""
        named = (
            item for item in self._series_by_name.items() if is_visible(item[0], item[1].topics)
        )
        return {
            name: series.values(now_ns) for name, series in (*named, (OTHER, self._shared_series))
        }
