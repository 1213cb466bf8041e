"""Combine the nodes' reports into estimates and advice for the cluster, without I/O."""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from sprawl.limits import (
    CAPACITY_DISK_ADVICE_S,
    DISK_REJECT_PERCENT,
    DISK_WARN_PERCENT,
    MEMBERS_COUNT_MAX,
    MIB,
    PARTITIONS_MAX,
    REPLICAS_WANTED_COUNT,
)
from sprawl.predictor.capacity.cpu import SIGNIFICANT_SATURATION
from sprawl.predictor.capacity.disk import added_bytes, projected_bytes, time_to_full_s
from sprawl.predictor.capacity.report import DiskUsage, NodeReport, TopicLoad, Usage
from sprawl.predictor.samples import MINUTE

Action = Literal[
    "add_nodes",
    "remove_node",
    "add_partitions",
    "spread_keys",
    "rebalance",
    "set_retention",
    "add_disk",
]

# Advice keeps the disk below its warning level, which is this share of the rejection level.
_DISK_TARGET_SHARE: Final = DISK_WARN_PERCENT / DISK_REJECT_PERCENT
# A topic with a smaller share of a disk's growth gets no retention advice.
_GROWTH_SHARE_MIN: Final = 0.1


class Outlook(NamedTuple):
    """How full one resource of a node is, and when it runs out. None means not expected."""

    resource: str
    node_id: str
    percent: float
    low: float
    high: float
    full_in_s: float | None
    earliest_s: float | None = None
    latest_s: float | None = None

    @property
    def urgency(self) -> tuple[float, float]:
        """A sort key that is lowest for the resource that runs out first."""
        return math.inf if self.full_in_s is None else self.full_in_s, -self.percent


class Recommendation(NamedTuple):
    """``value`` is a number of nodes or partitions, or the bytes to retain per partition."""

    action: Action
    resource: str
    detail: str
    topic: str | None = None
    value: int | None = None


class Plan(NamedTuple):
    """The capacity of a cluster at ``growth`` times its load.

    ``nodes_count`` storage nodes keep ``copies`` of each slot. ``is_stable`` is False while a report
    is missing or replicas are being copied. Advice names only the topics that are ``is_visible``.
    """

    reports: Sequence[NodeReport]
    nodes_count: int
    copies: int
    growth: float = 1.0
    is_stable: bool = True
    is_visible: Callable[[str], bool] = bool

    def outlooks(self, report: NodeReport) -> Iterator[Outlook]:
        """Yield the outlook of each resource of a node."""
        for resource, usage in report.usage.items():
            factor = self.factor(resource, usage)
            minutes = enumerate((usage.percent, *usage.forecast))
            full_in_s = next((at * MINUTE for at, value in minutes if value * factor >= 100), None)
            percent, low, high = (factor * one for one in (usage.percent, usage.low, usage.high))
            yield Outlook(resource, report.node_id, percent, low, high, full_in_s)
        if disk := report.disk:
            percent = 100 * disk.used_bytes / disk.limit_bytes
            times_s = (
                time_to_full_s(disk, report.topics, self.growth * rate)
                for rate in (1, disk.fastest, disk.slowest)
            )
            yield Outlook("disk", report.node_id, percent, percent, percent, *times_s)

    def recommended_nodes(self) -> int:
        """Return the number of storage nodes that the cluster should have."""
        if not self.is_stable:
            return self.nodes_count
        needed = self._needed_nodes()[0]
        if needed < self.nodes_count and self._may_remove_node():
            return self.nodes_count - 1
        return max(needed, self.nodes_count)

    def advice(self) -> list[Recommendation]:
        """Return what to do, with at most one recommendation per action and topic."""
        nodes, resource = self.recommended_nodes(), self._needed_nodes()[1]
        found = []
        if nodes > self.nodes_count:
            detail = f"Grow the cluster to {nodes} nodes to keep {resource} below its threshold."
            found.append(Recommendation("add_nodes", resource, detail, value=nodes))
        elif nodes < self.nodes_count:
            detail = f"{nodes} nodes are enough for the forecast load of the next hour."
            found.append(Recommendation("remove_node", "cpu", detail, value=nodes))
        for report in self.reports:
            found += self._cpu_advice(report, adds_nodes=nodes > self.nodes_count)
            if report.disk:
                found += self._disk_advice(report, report.disk)
        strictest: dict[tuple[Action, str | None], Recommendation] = {}
        for one in found:
            key, pick = (one.action, one.topic), min if one.action == "set_retention" else max
            strictest[key] = pick(strictest.get(key, one), one, key=lambda it: it.value or 0)
        return list(strictest.values())

    def factor(self, resource: str, usage: Usage) -> float:
        """Return the factor by which the growth multiplies a resource's use."""
        has_peak = max(usage.forecast, default=0) >= 100 * SIGNIFICANT_SATURATION
        # The memory tier has a fixed size.
        return 1 if resource == "memory" or (usage.is_too_light and not has_peak) else self.growth

    def _demand(self, resource: str, usage: Usage) -> float:
        """Return the expected peak as a multiple of the scale-up threshold."""
        # A short burst must not resize a cluster, but a question about growth needs an answer now.
        measured = (usage.sustained or 0.0) if self.growth == 1 else usage.percent
        peak = max((measured, *usage.forecast))
        return peak * self.factor(resource, usage) / usage.threshold

    def _needed_nodes(self) -> tuple[int, str]:
        """Return the node count for an even load, and the resource that determines it."""
        demands = {"cpu": 0.0}
        for report in self.reports:
            for resource, usage in report.usage.items():
                demands[resource] = demands.get(resource, 0) + self._demand(resource, usage)
        demand, resource = max((demand, resource) for resource, demand in demands.items())
        if resource == "memory":
            demand = min(demand, self.nodes_count + 1)
        elif demand > self.nodes_count and resource != "message_rate":
            # The first nodes that are added store further copies.
            demand *= REPLICAS_WANTED_COUNT / self.copies
        return min(math.ceil(demand), MEMBERS_COUNT_MAX), resource

    def _may_remove_node(self) -> bool:
        if self.nodes_count <= REPLICAS_WANTED_COUNT or self.growth > 1:
            return False
        share = _DISK_TARGET_SHARE * (self.nodes_count - 1) / self.nodes_count
        for report in self.reports:
            if not all(usage.may_scale_down for usage in report.usage.values()):
                return False
            if (disk := report.disk) and not disk.is_offloaded:
                later = projected_bytes(disk, report.topics, CAPACITY_DISK_ADVICE_S, self.growth)
                if max(later, disk.used_bytes) > share * disk.limit_bytes:
                    return False
        return True

    def _cpu_advice(self, report: NodeReport, *, adds_nodes: bool) -> list[Recommendation]:
        if "cpu" not in report.usage or (demand := self._demand("cpu", report.usage["cpu"])) <= 1:
            return []
        work = sum(one.work for one in report.topics) or 1
        found = [
            _partition_advice(topic, excess, report.node_id)
            for topic in report.topics
            if (excess := demand * topic.partition_work / work) > 1 and self.is_visible(topic.name)
        ]
        if found or adds_nodes or not self.is_stable:
            return found
        detail = (
            f"Node {report.node_id} is overloaded while others have spare capacity. Spread its "
            "clients over all nodes, and run: sprawlctl cluster rebalance"
        )
        return [Recommendation("rebalance", "cpu", detail)]

    def _disk_advice(self, report: NodeReport, disk: DiskUsage) -> list[Recommendation]:
        full_in_s = time_to_full_s(disk, report.topics, self.growth)
        if full_in_s is None or full_in_s > CAPACITY_DISK_ADVICE_S:
            return []
        added = {
            one: max(added_bytes(one, CAPACITY_DISK_ADVICE_S, self.growth), 0)
            for one in report.topics
        }
        total = sum(added.values())
        free = _DISK_TARGET_SHARE * disk.limit_bytes - disk.used_bytes
        found = []
        for topic, size in added.items():
            if (
                size <= _GROWTH_SHARE_MIN * total
                or topic.is_compacted
                or not topic.name
                or not self.is_visible(topic.name)
            ):
                continue
            allowed = topic.stored_bytes + free * size / total / topic.overhead
            if (mib := int(allowed / topic.active_partitions / MIB)) > 0:
                detail = (
                    f"Topic {topic.name} is filling the disk of {report.node_id}. Add space, or "
                    "let it drop its oldest messages: "
                    f"sprawlctl topic edit {topic.name} --retention-bytes {mib}MiB"
                )
                found.append(Recommendation("set_retention", "disk", detail, topic.name, mib * MIB))
        detail = f"The disk of {report.node_id} is filling. Add space, or shorten retention."
        return found or [Recommendation("add_disk", "disk", detail)]


def _partition_advice(topic: TopicLoad, excess: float, node_id: str) -> Recommendation:
    """Advise on a topic whose busiest partition alone is ``excess`` times a node's threshold."""
    cause = f"One partition of topic {topic.name} overloads {node_id}."
    is_skewed = topic.partition_work * topic.active_partitions > 2 * topic.work
    if is_skewed or topic.partitions == PARTITIONS_MAX:
        detail = f"{cause} Spread its messages over more keys or topics."
        return Recommendation("spread_keys", "cpu", detail, topic.name)
    # Each node also follows the partitions of others.
    count = min(math.ceil(topic.partitions * excess * REPLICAS_WANTED_COUNT), PARTITIONS_MAX)
    detail = (
        f"{cause} Unless its messages share one key, run: "
        f"sprawlctl topic edit {topic.name} --partitions {count}"
    )
    return Recommendation("add_partitions", "cpu", detail, topic.name, count)
