"""Copy the committed offsets of consumer groups."""

from collections.abc import Mapping

from sprawl.concurrency import map_concurrently
from sprawl.errors import SprawlError
from sprawl.mirror.kafka_cluster import Group
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition
from sprawl.mirror.target import Target


class GroupSync:
    """Sends the offsets that have changed since the previous call."""

    def __init__(self, target: Target, problems: Problems) -> None:
        self._target, self._problems = target, problems
        self._topic_ids: Mapping[str, str] = {}
        self._copied: dict[str, dict[Partition, tuple[int, str]]] = {}

    async def sync(self, groups: list[Group], topic_ids: Mapping[str, str]) -> None:
        """Copy offsets. ``topic_ids`` shows when a topic of the target has lost them all."""
        for name in self._copied.keys() - {group.name for group in groups}:
            del self._copied[name]
            self._problems.update(f"group {name}", None)
        if not self._topic_ids.items() <= topic_ids.items():
            self._copied.clear()
        self._topic_ids = topic_ids
        await map_concurrently(self._copy, groups)

    async def _copy(self, group: Group) -> None:
        subject, error = f"group {group.name}", group.error
        if group.warning:
            self._problems.warn(f"{subject}: {group.warning}")
        copied = self._copied.setdefault(group.name, {})
        changed = dict(group.offsets.items() - copied.items())
        try:
            results = await self._target.put_group_offsets(group.name, changed)
        except SprawlError as rejection:
            results = {}
            if rejection.code == "group_not_empty":
                self._problems.warn(f"{subject} is not copied while it has members in the target")
            else:
                error = rejection.detail
        for partition, result in results.items():
            if result == "committed_locally":
                self._problems.warn(f"{subject} keeps the offsets that it committed in the target")
            if result in {"stored", "committed_locally"}:
                copied[partition] = changed[partition]
        self._problems.update(subject, error)
