"""Copy the committed offsets of consumer groups.

The target compares the offsets that it receives with its own, and stores those that differ. Each
pass sends every group, because the target may have lost offsets that it once had.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from sprawl.errors import SprawlError
from sprawl.mirror.freshness import Comparison
from sprawl.mirror.groups import Commit, Group, GroupReader
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target
from sprawl.mirror.topic_identity import require_identity
from sprawl.mirror.topic_sync import MirroredTopic
from sprawl.util.concurrency import map_concurrently

_SUBJECT: Final = "group offsets"


@dataclass(kw_only=True)
class GroupSync:
    """The offsets in this process's partitions.

    ``clamped`` has the partitions in which a group's offset waits for records, with the lowest
    offset that the target has stored instead.
    """

    source: KafkaCluster
    target: Target
    selection: Selection
    problems: Problems
    clamped: dict[Partition, int] = field(default_factory=dict)
    # The topics in which a group's offset is beyond the source's last known end, and was lowered.
    _outdated: set[str] = field(default_factory=set)
    _comparisons: dict[str, Comparison] = field(default_factory=dict)
    _names: set[str] = field(default_factory=set)
    # The topics for which each group was not copied, because it has members in the target.
    _blocked_topics: dict[str, set[str]] = field(default_factory=dict)

    def comparison_of(self, target_id: str) -> Comparison:
        """Return the comparison for the topic that has this id in the target."""
        return self._comparisons.get(target_id) or Comparison(_SUBJECT)

    async def sync(self, topics: Mapping[str, MirroredTopic]) -> None:
        """Read the source's offsets, and copy them. Raise SprawlError if some may be missing."""
        started_s = time.monotonic()
        try:
            listing = await GroupReader(self.source, self.selection, topics).read(self._names)
            for name, topic in (await self.source.describe_topics(topics)).items():
                require_identity(topic, topics[name].identity)
        except SprawlError as error:
            self._record(topics, started_s, dict.fromkeys(topics, error.detail), {})
            raise
        for warning in listing.warnings:
            self.problems.warn(warning)
        errors = await self.copy(listing.groups, topics)
        names = {one.name for one in listing.groups if one.offsets or one.error}
        if listing.error:
            errors |= dict.fromkeys(topics, listing.error)
        else:
            for name in self._names - names:
                self._blocked_topics.pop(name, None)
                self.problems.update(f"group {name}", None)
            self._names.clear()
        self._names |= names
        notes = {
            topic: f"group {name} is not copied while it has members in the target"
            for name, blocked in self._blocked_topics.items()
            for topic in blocked
        } | {
            partition.topic: f"share group {group.name} is not copied"
            for group in listing.groups
            if group.kind == "share"
            for partition in group.offsets
        }
        self._record(topics, started_s, errors, notes)
        listing.require_complete()

    async def copy(
        self, groups: list[Group], topics: Mapping[str, MirroredTopic]
    ) -> dict[str, str]:
        """Send offsets to the target. Return an error for each topic whose offsets may differ."""
        errors: dict[str, str] = {}
        wanted: list[tuple[str, dict[Partition, Commit]]] = []
        for group in groups:
            offsets = {
                at: it for at, it in group.offsets.items() if self.selection.has_partition(at)
            }
            subject = f"group {group.name}"
            if group.warning:
                self.problems.warn(f"{subject}: {group.warning}")
            if group.error:
                errors |= dict.fromkeys(topics, f"{subject}: {group.obstacle}")
                self.problems.update(subject, group.obstacle)
            elif group.obstacle:
                self.problems.warn(f"{subject} is not copied: {group.obstacle}")
            elif not offsets:
                self.problems.update(subject, None)
            else:
                wanted.append((group.name, offsets))
        clamped, outdated = dict[Partition, int](), set[str]()

        async def send(item: tuple[str, dict[Partition, Commit]]) -> None:
            name, offsets = item
            self._blocked_topics.pop(name, None)
            try:
                limits = await self._put(name, offsets)
            except SprawlError as error:
                errors.update((one.topic, f"group {name}: {error.detail}") for one in offsets)
                self.problems.update(f"group {name}", error.detail)
                return
            self.problems.update(f"group {name}", None)
            for partition, offset in limits.items():
                if offset < topics[partition.topic].source_ends.get(partition.number, 0):
                    clamped[partition] = min(offset, clamped.get(partition, offset))
                else:
                    outdated.add(partition.topic)

        await map_concurrently(send, wanted)
        self.clamped, self._outdated = clamped, outdated
        return errors

    async def _put(self, name: str, offsets: dict[Partition, Commit]) -> dict[Partition, int]:
        """Store a group's offsets. Return those that the target has limited to its end offsets."""
        try:
            results = await self.target.put_group_offsets(
                name, {at: (one.offset, one.metadata) for at, one in offsets.items()}
            )
        except SprawlError as error:
            if error.code != "group_not_empty":
                raise
            limits: dict[Partition, int] = {}
            if len(topics := sorted({one.topic for one in offsets})) == 1:
                self.problems.warn(
                    f"group {name} is not copied for topic {topics[0]} while it has members in the target"
                )
                self._blocked_topics.setdefault(name, set()).add(topics[0])
                return limits
            # The members may read only some of the topics.
            for topic in topics:
                limits |= await self._put(
                    name, {at: it for at, it in offsets.items() if at.topic == topic}
                )
            return limits
        if any(one["result"] == "committed_locally" for one in results.values()):
            self.problems.warn(f"group {name} keeps the offsets that it committed in the target")
        # A partition that the target does not have yet is sent again.
        return {
            at: one["offset"] if one["result"] == "clamped" else 0
            for at, one in results.items()
            if one["result"] in {"clamped", "not_mirror"}
        }

    def _record(
        self,
        topics: Mapping[str, MirroredTopic],
        started_s: float,
        errors: Mapping[str, str],
        notes: Mapping[str, str],
    ) -> None:
        self._comparisons = {
            it.target_id: self.comparison_of(it.target_id) for it in topics.values()
        }
        for name, topic in topics.items():
            if name in errors:
                self._comparisons[topic.target_id].fail(errors[name])
                continue
            # A lowered offset is only as recent as the end offset that it was lowered to.
            equal_s = min(started_s, topic.listed_s) if name in self._outdated else started_s
            self._comparisons[topic.target_id].succeed(equal_s, notes.get(name))
