"""Sample consumer group lag in the background, so that a scrape never waits for a peer."""

import asyncio
import time
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from sprawl import jobs
from sprawl.broker.groups.monitor import GroupMonitor, GroupStatus
from sprawl.broker.groups.report import report_group
from sprawl.broker.pacing import paced
from sprawl.delivery.groups.offsets import Groups
from sprawl.limits import SUBSCRIPTION_SERIES_MAX
from sprawl.metrics.labeled import OTHER, GroupValues

_INTERVAL_S_MIN: Final = 2
_INTERVAL_S_MAX: Final = 20
# The pause after a pass, as a multiple of the time that the pass took.
_PAUSE_FACTOR: Final = 100
_GROUPS_AT_ONCE: Final = 100
# The time after which a pass stops reading the log. The next pass starts at that group.
_READS_S_MAX: Final = 0.5


class GroupLag:
    """The metrics of this node's groups. Stuck ones and those with the most lag get their own label."""

    def __init__(self, groups: Groups, monitor: GroupMonitor) -> None:
        self._groups: Final = groups
        self._monitor: Final = monitor
        self._first_name = ""
        self._values_by_group: dict[str, GroupValues] = {}
        self._other_groups_total = GroupValues(0, 0, 0, 0)

    def values(self, is_visible: Callable[[str], bool]) -> dict[str, GroupValues]:
        """Return the latest sample by label, without the groups that have since moved."""
        names = filter(is_visible, filter(self._groups.exists, self._values_by_group))
        return {name: self._values_by_group[name] for name in names} | {
            OTHER: self._other_groups_total
        }

    async def run(self) -> None:
        """Sample until cancelled."""
        started_s = time.monotonic()

        async def wait() -> None:
            nonlocal started_s
            pause_s = _PAUSE_FACTOR * (time.monotonic() - started_s)
            await asyncio.sleep(min(max(pause_s, _INTERVAL_S_MIN), _INTERVAL_S_MAX))
            started_s = time.monotonic()

        await jobs.repeat("broker.group-lag", self.sample, wait=wait, run_first=True)

    async def sample(self) -> None:
        """Measure every group once."""
        names = sorted(self._groups.names())
        start = bisect_left(names, self._first_name)
        names = names[start:] + names[:start]
        found: dict[str, GroupValues] = {}
        reads_log, deadline_s = True, time.monotonic() + _READS_S_MAX
        for first in range(0, len(names), _GROUPS_AT_ONCE):
            if reads_log and first and time.monotonic() >= deadline_s:
                reads_log, self._first_name = False, names[first]
            some = paced(names[first : first + _GROUPS_AT_ONCE])
            reports = [report_group(self._groups, one) async for one in some]
            for status in await self._monitor.measure(reports, reads_log=reads_log):
                if (values := self._values_of(status, is_exact=reads_log)) is not None:
                    found[status.report.name] = values
        await self._monitor.prune(self._groups.exists)
        # A group may be named like the shared label.
        ranked = sorted(
            (
                (one.stuck, one.lag, one.members, name)
                for name, one in found.items()
                if name != OTHER
            ),
            reverse=True,
        )
        self._values_by_group = {
            name: found.pop(name) for *_, name in ranked[:SUBSCRIPTION_SERIES_MAX]
        }
        rest = found.values()
        self._other_groups_total = GroupValues(
            sum(one.lag for one in rest),
            sum(one.members for one in rest),
            max((one.lag_s for one in rest if one.members), default=0),
            sum(one.stuck for one in rest),
        )

    def _values_of(self, status: GroupStatus, *, is_exact: bool) -> GroupValues | None:
        report, lag_s = status.report, status.lag_s or 0
        previous, members = self._values_by_group.get(report.name), len(report.members)
        if any(one.topic not in status.bounds for one in report.partitions):
            # An unreachable leader must not look like a group that has caught up.
            return None if previous is None else previous._replace(members=members)
        if not is_exact and status.lag and previous is not None:
            lag_s = max(lag_s, previous.lag_s)
        return GroupValues(status.lag or 0, members, lag_s, int(report.name in self._monitor.stuck))
