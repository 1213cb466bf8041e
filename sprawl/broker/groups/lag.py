"""Sample consumer group lag in the background, so that a scrape never waits for a peer."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from sprawl import jobs
from sprawl.broker.engine import Engine
from sprawl.broker.groups.report import GroupReport, fetch_bounds, report_group
from sprawl.broker.pacing import paced
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offsets import Groups
from sprawl.limits import SUBSCRIPTION_SERIES_MAX
from sprawl.metrics.labeled import OTHER, GroupValues

_INTERVAL_S_MIN: Final = 2
_INTERVAL_S_MAX: Final = 20
# The pause after a pass, as a multiple of the time that the pass took.
_PAUSE_FACTOR: Final = 100
_GROUPS_AT_ONCE: Final = 100


class GroupLag:
    """The metrics of this node's groups. Those with the most lag get a label of their own."""

    def __init__(self, engine: Engine, groups: Groups, partitions: Partitions | None) -> None:
        self._engine: Final = engine
        self._groups: Final = groups
        self._remote_partitions: Final = partitions
        self._values_by_group: dict[str, GroupValues] = {}
        self._other_groups_total = GroupValues(0, 0)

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
        found: dict[str, GroupValues] = {}
        for first in range(0, len(names), _GROUPS_AT_ONCE):
            some = paced(names[first : first + _GROUPS_AT_ONCE])
            found |= await self._measure_lag(
                [report_group(self._groups, one) async for one in some]
            )
        # A group may be named like the shared label.
        ranked = sorted(
            (name for name in found if name != OTHER), key=found.__getitem__, reverse=True
        )
        self._values_by_group = {name: found.pop(name) for name in ranked[:SUBSCRIPTION_SERIES_MAX]}
        rest = found.values()
        self._other_groups_total = GroupValues(
            sum(one.lag for one in rest), sum(one.members for one in rest)
        )

    async def _measure_lag(self, reports: Sequence[GroupReport]) -> dict[str, GroupValues]:
        bounds = await fetch_bounds(self._engine, self._remote_partitions, reports)
        found = {}
        for report in reports:
            if all(one.topic in bounds for one in report.partitions):
                found[report.name] = GroupValues(report.lag(bounds) or 0, len(report.members))
            elif (previous := self._values_by_group.get(report.name)) is not None:
                # An unreachable leader must not look like a group that has caught up.
                found[report.name] = previous._replace(members=len(report.members))
        return found
