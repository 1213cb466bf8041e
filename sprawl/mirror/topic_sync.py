"""Keep the target's topics in step with the source's, and start or restart their transfers."""

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from sprawl.client.topics import PartitionDetails
from sprawl.errors import NotAllowed, SprawlError
from sprawl.mirror.freshness import Comparison
from sprawl.mirror.kafka_cluster import Identity, KafkaCluster, Offsets
from sprawl.mirror.pipeline import COPY_AGAIN, Pipeline, Transfer
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target
from sprawl.mirror.topic_plan import TopicPlan, plan_topics
from sprawl.util.concurrency import map_concurrently

# librdkafka can stop fetching after a failover. A partition can also wait for the others' backlog.
_STALL_S: Final = 30
_STARVATION_S: Final = 600
# A partition whose records take this long to reach an idle consumer may be in a remote tier.
_SLOW_FETCH_S: Final = 3


class MirroredTopic(NamedTuple):
    """A topic that is being copied, with the source's end offsets and the time of their listing."""

    target_id: str
    identity: Identity
    source_ends: dict[int, int]
    listed_s: float


@dataclass
class PartitionState:
    """A partition's latest transfer, and what the source last reported about it."""

    partition: Partition
    transfer: Transfer | None = None
    source: Offsets | None = None
    contact_s: float | None = None
    source_error: str | None = None
    waiting_at: tuple[int, float] | None = None
    """The offset at which the consumer has yet to return a record, and since when."""

    @property
    def end_offset(self) -> int:
        """The offset up to which the partition is copied, or needs no copy."""
        return (self.transfer.end_offset or self.transfer.first_offset) if self.transfer else 0

    @property
    def lag(self) -> int:
        return max(0, self.source.end - self.end_offset) if self.source else 0

    @property
    def is_verified(self) -> bool:
        """Whether a running transfer has found the target's last record in the source."""
        return bool(
            self.transfer and not self.transfer.is_stopped and not self.transfer.last_record
        )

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
    """A selected topic. ``identity`` has the source's ids, if the last comparison succeeded.

    ``new_partitions`` were created by this process, and do not have the source's start offset yet.
    """

    identity: Identity | None = None
    target_id: str = ""
    tombstone_retention_s: float = math.inf
    error: str | None = None
    partitions: dict[int, PartitionState] = field(default_factory=dict)
    new_partitions: set[Partition] = field(default_factory=set)


@dataclass(kw_only=True)
class TopicSync:
    """The state of the selected topics. With ``skips_expired``, a copy continues after a loss."""

    source: KafkaCluster
    target: Target
    pipeline: Pipeline
    selection: Selection
    problems: Problems
    skips_expired: bool = False
    topics: dict[str, TopicState] = field(default_factory=dict)
    comparison: Comparison = field(default_factory=lambda: Comparison("topics"))
    _last_copied_s: dict[Partition, float] = field(default_factory=dict)

    @property
    def partitions(self) -> list[PartitionState]:
        return [one for topic in self.topics.values() for one in topic.partitions.values()]

    @property
    def copied_topics(self) -> dict[str, MirroredTopic]:
        """The topics whose copy in the target is a mirror of the source's current topic."""
        return {
            name: MirroredTopic(
                one.target_id,
                one.identity,
                {at: it.source.end for at, it in one.partitions.items() if it.source},
                min((it.contact_s or 0 for it in one.partitions.values()), default=0),
            )
            for name, one in self.topics.items()
            if one.target_id and one.identity
        }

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
        started_s = time.monotonic()
        # Only offsets that are listed after a transfer has stopped can explain why it stopped.
        running = {one.partition for one in self.partitions if not one.needs_start}
        copied_ends = {it.transfer: it.transfer.end_offset for it in self.partitions if it.transfer}
        topics = await self.source.list_topics(self.selection)
        for name in self.topics.keys() - {topic.name for topic in topics}:
            if self.topics[name].partitions:
                self._stop_topic(name, "the source no longer lists it; promote or delete the copy")
            else:
                self._stop_topic(name, None)
                del self.topics[name]
        plans = await plan_topics(self.source, self.target, topics)
        await map_concurrently(self._apply, plans)
        copied, listed_s = self.copied_topics, time.monotonic()
        offsets = await self.source.list_offsets(one for one in topics if one.name in copied)
        compared = {plan.topic.name: plan for plan in plans}
        created = [compared[name] for name in copied if self.topics[name].new_partitions]
        await map_concurrently(partial(self._import_start_offsets, offsets), created)

        async def update(state: PartitionState) -> None:
            if isinstance(found := offsets[state.partition], str):
                state.source_error = found
                return
            state.source_error, state.source, state.contact_s = None, found, listed_s
            plan, transfer = compared[state.partition.topic], state.transfer
            stored = plan.existing.partitions[state.partition.number] if plan.existing else None
            if transfer and not transfer.is_stopped:
                self._check_transfer(state, transfer, copied_ends.get(transfer, 0), stored, found)
            elif state.partition in self.topics[plan.topic.name].new_partitions:
                return
            elif stored and state.partition not in running:
                await self._start(state, plan, stored, found)
            if not state.error:
                self._check_pause(state.partition)

        listed = [one for one in self.partitions if one.partition in offsets]
        await map_concurrently(update, listed)
        for state in self.partitions:
            if state.partition not in offsets and state.partition.topic in copied:
                state.source_error = "the source does not list this partition"
            self.problems.update(str(state.partition), state.error)
        if deferred := next((one for one in plans if one.deferral), None):
            self.comparison.fail(f"topic {deferred.topic.name}: {deferred.deferral}")
        else:
            self.comparison.succeed(started_s)

    def forget_topic(self, name: str) -> None:
        """Stop copying a topic that is no longer a mirror, until it is compared again."""
        if name not in self.topics:
            return
        self._stop_topic(name, None)
        for one in self.topics[name].partitions.values():
            self.problems.errors.pop(str(one.partition), None)
            self._last_copied_s.pop(one.partition, None)
        self.topics[name].partitions.clear()

    async def _import_start_offsets(
        self, offsets: Mapping[Partition, Offsets | str], plan: TopicPlan
    ) -> None:
        """Start new partitions where the source's start, including those of the other shards.

        Afterwards, an end offset of 0 in the target means that the copy must start at offset 0.
        """
        name, pending = plan.topic.name, self.topics[plan.topic.name].new_partitions
        starts = {at: it.start for at in pending if isinstance(it := offsets.get(at), Offsets)}
        trimmed = [at for at, start in starts.items() if start]
        try:
            await map_concurrently(
                lambda at: self.pipeline.import_start_offset(at, plan.topic.identity, starts[at]),
                trimmed,
            )
            if trimmed:
                plan.existing = await self.target.find_topic(name)
        except SprawlError as error:
            self._stop_topic(name, error.detail)
        else:
            pending.difference_update(starts)

    def _check_transfer(
        self,
        state: PartitionState,
        transfer: Transfer,
        copied_end: int,
        stored: PartitionDetails | None,
        source: Offsets,
    ) -> None:
        """Compare both clusters with ``copied_end``, which was confirmed before they were read."""
        if stored and stored.high_offset < copied_end:
            # The target has lost records, as in a restore. A new transfer starts at its end.
            self.pipeline.stop(transfer)
            return
        if source.end < copied_end:
            state.source_error = f"the source was truncated below offset {copied_end}; {COPY_AGAIN}"
            return
        self.pipeline.set_start_offset(transfer, source.start)
        now_s = time.monotonic()
        if transfer.fetch_offset >= source.stable_end:
            state.waiting_at = None
        elif state.waiting_at is None or state.waiting_at[0] != transfer.fetch_offset:
            state.waiting_at = transfer.fetch_offset, now_s
        elif (idle_s := self.pipeline.idle_s) and now_s - state.waiting_at[1] > (
            _STALL_S if idle_s > _STALL_S else _STARVATION_S
        ):
            cause = self.pipeline.client_errors.suffix
            state.source_error = (
                f"the source has sent no record for over {_STALL_S} s; reconnecting{cause}"
            )
            self.pipeline.replace_consumer()
        elif self.pipeline.empty_poll_s - state.waiting_at[1] > _SLOW_FETCH_S:
            self.pipeline.use_long_fetches()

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

    async def _apply(self, plan: TopicPlan) -> None:
        name = plan.topic.name
        state = self.topics.setdefault(name, TopicState())
        for warning in plan.warnings:
            self.problems.warn(f"topic {name}: {warning}")
        if plan.settings:
            if plan.existing is None:
                self.forget_topic(name)
            # A request that fails may still have created the partitions.
            stored_count = len(plan.existing.partitions) if plan.existing else 0
            state.new_partitions.update(plan.topic.partitions[stored_count:])
            try:
                plan.existing = await self.target.put_topic(name, plan.settings)
            except SprawlError as error:
                plan.error = error.detail
        if plan.was_promoted_and_deleted:
            self.problems.warn(
                f"topic {name} was promoted and then deleted, so it is not copied again; "
                "see sprawlctl mirror forget"
            )
        if plan.is_promoted:
            self.forget_topic(name)
        elif plan.existing and plan.is_mirror_of(self.source):
            if state.target_id not in ("", plan.existing.topic_id):
                self.forget_topic(name)
            state.target_id, config = plan.existing.topic_id, plan.existing.config
            if "compact" in config["cleanup_policy"]:
                state.tombstone_retention_s = config["tombstone_retention_s"]
            for number in range(len(plan.existing.partitions)):
                if self.selection.has_partition(partition := Partition(name, number)):
                    state.partitions.setdefault(number, PartitionState(partition))
        if plan.error and not plan.is_promoted:
            self._stop_topic(name, plan.error)
            return
        state.error, state.identity = None, plan.topic.identity
        self.problems.update(f"topic {name}", None)

    async def _start(
        self, state: PartitionState, plan: TopicPlan, stored: PartitionDetails, source: Offsets
    ) -> None:
        previous, partition, end_offset = state.transfer, state.partition, stored.high_offset
        assert plan.existing is not None
        transfer = Transfer(
            partition,
            plan.topic.identity,
            start_offset=stored.low_offset,
            end_offset=end_offset,
            source_start_offset=source.start,
            error=state.error,
            allows_removal=plan.topic.is_sprawl
            or "compact" in plan.existing.config["cleanup_policy"],
            skipped_offsets=self.selection.skipped_offsets(partition),
        )
        state.transfer, state.waiting_at = transfer, None
        if previous and previous.is_out_of_range and previous.fetch_offset >= source.start:
            # The source reuses these offsets, so a later attempt would mix two histories.
            transfer.retry_at_s = math.inf
            error = f"the source was truncated below offset {previous.position}; {COPY_AGAIN}"
            self.pipeline.stop(transfer, error)
            return
        # Kafka Streams deletes the records of a repartition topic once it has processed them.
        if end_offset < source.start and not partition.topic.endswith("-repartition"):
            loss = f"the source deleted offsets {end_offset} to {source.start - 1} before the copy"
            if not self.skips_expired:
                self.pipeline.stop(transfer, f"{loss}; continue with mirror run --skip-expired")
                return
            self.problems.log(f"warning: {partition}: {loss}")
        if source.end < end_offset:
            error = f"the source was truncated below offset {end_offset}; {COPY_AGAIN}"
            self.pipeline.stop(transfer, error)
            return
        # The transfer becomes visible only with its last record, so that it is not taken as verified.
        state.transfer = previous
        try:
            shared = range(max(source.start, stored.low_offset), end_offset)
            transfer.last_record = await self.target.find_last_record(partition, shared)
        except NotAllowed as error:
            self.problems.warn(
                f"topic {partition.topic} is not checked for reused offsets: {error.detail}"
            )
        except SprawlError as error:
            state.source_error = f"cannot read the target's last record: {error.detail}"
            return
        # A report may have shown that the topic is no longer a mirror.
        if self.topics[partition.topic].partitions.get(partition.number) is state:
            state.transfer = transfer
            self.pipeline.start(transfer)

    def _stop_topic(self, name: str, error: str | None) -> None:
        state = self.topics[name]
        state.error, state.identity, state.target_id = error, None, ""
        self.problems.update(f"topic {name}", error)
        for one in state.partitions.values():
            if one.transfer:
                self.pipeline.stop(one.transfer)
