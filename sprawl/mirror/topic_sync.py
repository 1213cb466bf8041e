"""Keep the target's topics in step with the source's, and start or restart their transfers."""

import math
import time
from dataclasses import dataclass, field
from typing import Final

from sprawl.client.topics import PartitionDetails
from sprawl.concurrency import map_concurrently
from sprawl.errors import SprawlError
from sprawl.mirror.kafka_cluster import KafkaCluster, Topic
from sprawl.mirror.pipeline import Pipeline, Transfer
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Fields, Target
from sprawl.mirror.topic_plan import TopicPlan, plan_topics

_COPY_AGAIN: Final = "delete the target's topic to copy it again"


@dataclass
class PartitionState:
    """A partition's latest transfer, and what the source last reported about it."""

    partition: Partition
    transfer: Transfer | None = None
    source_end_offset: int | None = None
    contact_s: float | None = None
    source_error: str | None = None

    @property
    def end_offset(self) -> int:
        """The offset up to which the partition is copied, or needs no copy."""
        return (self.transfer.end_offset or self.transfer.first_offset) if self.transfer else 0

    @property
    def lag(self) -> int:
        return max(0, (self.source_end_offset or 0) - self.end_offset)

    @property
    def error(self) -> str | None:
        return (self.transfer.error if self.transfer else None) or self.source_error

    @property
    def needs_start(self) -> bool:
        if self.transfer is None:
            return True
        return self.transfer.is_stopped and self.transfer.retry_at_s <= time.monotonic()


@dataclass
class TopicState:
    """A selected topic. ``version`` has the ids and partition count at its last comparison."""

    version: tuple[str, str, int] | None = None
    compare_at_s: float = 0
    target_id: str = ""
    tombstone_retention_s: float = math.inf
    error: str | None = None
    partitions: dict[int, PartitionState] = field(default_factory=dict)


@dataclass(kw_only=True)
class TopicSync:
    """The state of the selected topics. With ``skips_expired``, a copy continues after a loss."""

    source: KafkaCluster
    target: Target
    pipeline: Pipeline
    selection: Selection
    problems: Problems
    configs_interval_s: float
    skips_expired: bool = False
    topics: dict[str, TopicState] = field(default_factory=dict)
    _last_copied_s: dict[Partition, float] = field(default_factory=dict)

    @property
    def partitions(self) -> list[PartitionState]:
        return [one for topic in self.topics.values() for one in topic.partitions.values()]

    @property
    def copied_topics(self) -> dict[str, str]:
        """The target's id of each topic that is a mirror of the source's current topic."""
        return {name: one.target_id for name, one in self.topics.items() if one.target_id}

    async def load_earlier_contacts(self) -> None:
        """Ask the target when the previous run last reached the source. Raise SprawlError."""
        self._last_copied_s = {
            Partition(mirror["topic"], one["partition"]): time.monotonic() - one["contact_age_s"]
            for mirror in await self.target.list_mirrors()
            for one in mirror["partitions"]
            if one["contact_age_s"] is not None
        }

    async def sync(self) -> None:
        """Read the source's topics and offsets, and apply changes. Raise SprawlError."""
        # Only offsets that are listed after a transfer has stopped can explain why it stopped.
        running = {one.partition for one in self.partitions if not one.needs_start}
        topics = await self.source.list_topics(self.selection)
        for name in self.topics.keys() - {topic.name for topic in topics}:
            if self.topics[name].partitions:
                self._stop_topic(name, "the source no longer lists it; promote or delete the copy")
            else:
                self._stop_topic(name, None)
                del self.topics[name]
        outdated = [topic for topic in topics if self._needs_comparison(topic)]
        plans = await plan_topics(self.source, self.target, outdated)
        await map_concurrently(self._apply, plans)
        copied = self.copied_topics
        offsets = await self.source.list_offsets(one for one in topics if one.name in copied)
        existing = {plan.topic.name: plan.existing for plan in plans}
        for state in self.partitions:
            if (found := offsets.get(state.partition)) is None:
                continue
            if isinstance(found, str):
                state.source_error = found
                continue
            state.source_error, state.source_end_offset = None, found.stop
            state.contact_s = time.monotonic()
            if state.transfer and not state.transfer.is_stopped:
                self.pipeline.set_start_offset(state.transfer, found.start)
            elif state.partition not in running and (topic := existing.get(state.partition.topic)):
                self._start(state, topic.partitions[state.partition.number], found)
            if not state.error:
                self._check_pause(state.partition)
        for state in self.partitions:
            self.problems.update(str(state.partition), state.error)

    async def report(self) -> None:
        """Send the status of every partition to the target. Raise SprawlError."""
        statuses = [(one.partition.topic, self._describe(one)) for one in self.partitions]
        for name in await self.target.report(statuses) & self.topics.keys():
            self._forget_partitions(name)

    def _describe(self, state: PartitionState) -> Fields:
        source_end = state.source_end_offset
        return {
            "partition": state.partition.number,
            "source_end_offset": None if source_end is None else state.end_offset + state.lag,
            "end_offset": state.end_offset,
            "contact_age_s": state.contact_s and time.monotonic() - state.contact_s,
            "error": self.topics[state.partition.topic].error or state.error,
        }

    def _check_pause(self, partition: Partition) -> None:
        """Warn if the source may have removed a tombstone while the partition was not copied."""
        now_s = time.monotonic()
        pause_s = now_s - self._last_copied_s.get(partition, now_s)
        self._last_copied_s[partition] = now_s
        if pause_s > self.topics[partition.topic].tombstone_retention_s:
            self.problems.warn(
                f"topic {partition.topic} was not copied for longer than delete.retention.ms, so "
                "it may keep deleted keys; check it with sprawlctl mirror verify"
            )

    def _version_of(self, topic: Topic) -> tuple[str, str, int]:
        return self.source.cluster_id, topic.topic_id, len(topic.leaders)

    def _needs_comparison(self, topic: Topic) -> bool:
        state = self.topics.setdefault(topic.name, TopicState())
        return (
            state.version != self._version_of(topic)
            or state.compare_at_s <= time.monotonic()
            or any(one.needs_start for one in state.partitions.values())
        )

    async def _apply(self, plan: TopicPlan) -> None:
        name = plan.topic.name
        state = self.topics[name]
        for warning in plan.warnings:
            self.problems.warn(f"topic {name}: {warning}")
        if plan.settings:
            if plan.existing is None:
                self._forget_partitions(name)
            try:
                plan.existing = await self.target.put_topic(name, plan.settings)
            except SprawlError as error:
                plan.error = error.detail
        if plan.is_promoted:
            self._forget_partitions(name)
        elif plan.existing and plan.is_mirror_of(self.source):
            if state.target_id not in ("", plan.existing.topic_id):
                self._forget_partitions(name)
            state.target_id, config = plan.existing.topic_id, plan.existing.config
            if "compact" in config["cleanup_policy"]:
                state.tombstone_retention_s = config["tombstone_retention_s"]
            for number in range(len(plan.existing.partitions)):
                if self.selection.has_partition(partition := Partition(name, number)):
                    state.partitions.setdefault(number, PartitionState(partition))
        if plan.error and not plan.is_promoted:
            self._stop_topic(name, plan.error)
            return
        state.error, state.version = None, self._version_of(plan.topic)
        state.compare_at_s = time.monotonic() + self.configs_interval_s
        self.problems.update(f"topic {name}", None)

    def _start(self, state: PartitionState, stored: PartitionDetails, source: range) -> None:
        previous, partition, end_offset = state.transfer, state.partition, stored.high_offset
        transfer = Transfer(partition, stored.low_offset, end_offset, source.start, state.error)
        state.transfer = transfer
        if previous and previous.is_out_of_range and previous.position >= source.start:
            # The source reuses these offsets, so a later attempt would mix two histories.
            transfer.retry_at_s = math.inf
            error = f"the source was truncated below offset {previous.position}; {_COPY_AGAIN}"
            self.pipeline.stop(transfer, error)
            return
        # Kafka Streams deletes the records of a repartition topic once it has processed them.
        if 0 < end_offset < source.start and not partition.topic.endswith("-repartition"):
            loss = f"the source deleted offsets {end_offset} to {source.start - 1} before the copy"
            if not self.skips_expired:
                self.pipeline.stop(transfer, f"{loss}; continue with mirror run --skip-expired")
                return
            self.problems.log(f"warning: {partition}: {loss}")
        self.pipeline.start(transfer)

    def _stop_topic(self, name: str, error: str | None) -> None:
        state = self.topics[name]
        state.error, state.version, state.target_id = error, None, ""
        self.problems.update(f"topic {name}", error)
        for one in state.partitions.values():
            if one.transfer:
                self.pipeline.stop(one.transfer)

    def _forget_partitions(self, name: str) -> None:
        self._stop_topic(name, None)
        for one in self.topics[name].partitions.values():
            self.problems.errors.pop(str(one.partition), None)
            self._last_copied_s.pop(one.partition, None)
        self.topics[name].partitions.clear()
