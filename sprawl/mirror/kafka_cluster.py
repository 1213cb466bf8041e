"""Describe a cluster over the Kafka protocol, with confluent-kafka."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from confluent_kafka import (
    Consumer,
    ConsumerGroupState,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, OffsetSpec

from sprawl.errors import InvalidRequest, NotAllowed, Unavailable
from sprawl.limits import KIB, MIB
from sprawl.mirror.commit_metadata import read_metadata
from sprawl.mirror.selection import Partition, Selection

_Key = TypeVar("_Key")

TIMEOUT_S: Final = 15
_CONCURRENT_GROUPS_MAX: Final = 100
_CONSUMER_CONFIG: Final = {
    # The library requires a group id. The consumer neither joins the group nor commits.
    "group.id": "sprawl-mirror",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "isolation.level": "read_committed",
    "auto.offset.reset": "error",
    "enable.partition.eof": True,
    "check.crcs": True,
    "socket.keepalive.enable": True,
    # These bound the prefetched records, each of which also costs about 300 bytes.
    "fetch.max.bytes": 4 * MIB,
    "queued.min.messages": 40_000,
    "queued.max.messages.kbytes": 8 * KIB,
    # By default, a full queue stops fetching for a second.
    "fetch.queue.backoff.ms": 5,
}


@dataclass
class Topic:
    """A topic, or the error that prevents describing it. ``leaders`` has None during an election."""

    name: str
    topic_id: str = ""
    leaders: list[int | None] = field(default_factory=list)
    error: str | None = None

    @property
    def partitions(self) -> list[Partition]:
        return [Partition(self.name, number) for number in range(len(self.leaders))]


@dataclass
class Configs:
    """A topic's effective configs, and the names of those that are set on the topic itself."""

    values: dict[str, str]
    overrides: set[str]


@dataclass
class Group:
    """A consumer group's offsets with their metadata, or the error that prevents reading them."""

    name: str
    offsets: dict[Partition, tuple[int, str]] = field(default_factory=dict)
    warning: str | None = None
    error: str | None = None


class KafkaCluster:
    """An admin client. Methods return the error of a single item as a string, in its place."""

    def __init__(self, config: Mapping[str, str], role: str = "source") -> None:
        self.cluster_id = ""
        self.description = f"the {role} at {config['bootstrap.servers']}"
        self._errors: list[KafkaError] = []
        log_level = 7 if "debug" in config else 0
        self._config = {"client.id": "sprawl-mirror", "log_level": log_level, **config}
        try:
            self.admin: Final = AdminClient(self._config | {"error_cb": self._errors.append})
        except KafkaException as error:
            raise InvalidRequest(f"invalid properties for the {role}: {_text_of(error)}") from None

    def create_consumer(self, fetch_wait_ms: int) -> Consumer:
        """Create a consumer of committed records that reports the end of each partition."""
        return Consumer(self._config | _CONSUMER_CONFIG | {"fetch.wait.max.ms": fetch_wait_ms})

    async def list_topics(self, selection: Selection) -> list[Topic]:
        """Describe the selected topics, in name order. Raise SprawlError without a connection."""
        metadata = await self._fetch_metadata()
        self.cluster_id = metadata.cluster_id or "unknown"
        if not (names := sorted(filter(selection.has_topic, metadata.topics))):
            return []
        futures = self.admin.describe_topics(TopicCollection(names), request_timeout=TIMEOUT_S)
        topics = []
        for name, found in (await collect_results(futures)).items():
            if isinstance(found, str):
                topics.append(Topic(name, error=found))
            elif not found.is_internal:
                partitions = sorted(found.partitions, key=lambda one: one.id)
                leaders = [one.leader and one.leader.id for one in partitions]
                # Kafka's tools print ids in URL-safe Base64. Before Kafka 2.8, every id is zero.
                topic_id = str(found.topic_id).replace("+", "-").replace("/", "_")
                topics.append(Topic(name, topic_id if topic_id.strip("A") else "", leaders))
        return topics

    async def describe_configs(self, topics: Iterable[Topic]) -> dict[str, Configs | str]:
        """Return the configs of each topic."""
        if not (resources := [ConfigResource("topic", topic.name) for topic in topics]):
            return {}
        futures = self.admin.describe_configs(resources, request_timeout=TIMEOUT_S)
        configs: dict[str, Configs | str] = {}
        for resource, found in (await collect_results(futures)).items():
            if isinstance(found, str):
                configs[resource.name] = f"cannot read its configs: {found}"
                continue
            values = {name: one.value for name, one in found.items() if one.value is not None}
            dynamic = ConfigSource.DYNAMIC_TOPIC_CONFIG
            overrides = {name for name in values if found[name].source in (dynamic, dynamic.value)}
            configs[resource.name] = Configs(values, overrides)
        return configs

    async def list_offsets(
        self, topics: Iterable[Topic], *, is_stable: bool = True
    ) -> dict[Partition, range | str]:
        """Return each partition's offsets, up to its last stable offset or its high watermark."""
        by_leader: dict[int | None, list[Partition]] = defaultdict(list)
        for topic in topics:
            for partition, leader in zip(topic.partitions, topic.leaders, strict=True):
                by_leader[leader].append(partition)
        offsets: dict[Partition, range | str] = dict.fromkeys(
            by_leader.pop(None, ()), f"it has no leader in {self.description}"
        )
        # One call per leader, so that an unreachable broker fails only its own partitions.
        calls = (self.list_ranges(one, is_stable=is_stable) for one in by_leader.values())
        for found in await asyncio.gather(*calls):
            offsets |= found
        return offsets

    async def list_ranges(
        self, partitions: list[Partition], *, is_stable: bool = True
    ) -> dict[Partition, range | str]:
        """Return the offsets of some partitions, like ``list_offsets``."""
        level = IsolationLevel.READ_COMMITTED if is_stable else IsolationLevel.READ_UNCOMMITTED

        async def query(spec: OffsetSpec) -> dict[Partition, Any]:
            wanted = {TopicPartition(*partition): spec for partition in partitions}
            found = await collect_results(
                self.admin.list_offsets(wanted, isolation_level=level, request_timeout=TIMEOUT_S)
            )
            return {Partition(one.topic, one.partition): result for one, result in found.items()}

        starts, ends = await query(OffsetSpec.earliest()), await query(OffsetSpec.latest())
        ranges: dict[Partition, range | str] = {}
        for partition in partitions:
            start, end = starts[partition], ends[partition]
            if errors := [one for one in (start, end) if isinstance(one, str)]:
                ranges[partition] = f"cannot list its offsets in {self.description}: {errors[0]}"
            else:
                ranges[partition] = range(start.offset, end.offset)
        return ranges

    async def search_timestamps(self, wanted: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return the first offset with at least each timestamp, if any. Raise SprawlError."""
        specs = {TopicPartition(*one): OffsetSpec.for_timestamp(ms) for one, ms in wanted.items()}
        futures = self.admin.list_offsets(specs, request_timeout=TIMEOUT_S) if specs else {}
        offsets = {}
        for one, found in (await collect_results(futures)).items():
            partition = Partition(one.topic, one.partition)
            if isinstance(found, str):
                raise Unavailable(f"cannot search {partition} in {self.description}: {found}")
            if found.offset >= 0:
                offsets[partition] = found.offset
        return offsets

    async def list_groups(self, topics: Collection[str], *, is_stable: bool = False) -> list[Group]:
        """Return every consumer group, with its offsets in ``topics``. Raise SprawlError.

        With ``is_stable``, an offset in an open transaction is an error.
        """
        listing = await _result_of(self.admin.list_consumer_groups(request_timeout=TIMEOUT_S))
        if isinstance(listing, str) or listing.errors:
            reason = listing if isinstance(listing, str) else listing.errors[0].str()
            raise Unavailable(f"cannot list the groups of {self.description}: {reason}")
        limit = asyncio.Semaphore(_CONCURRENT_GROUPS_MAX)

        async def fetch(name: str) -> Group:
            async with limit:
                futures = self.admin.list_consumer_group_offsets(
                    [ConsumerGroupTopicPartitions(name)],
                    require_stable=is_stable,
                    request_timeout=TIMEOUT_S,
                )
                if isinstance(found := await _result_of(futures[name]), str):
                    return Group(name, error=found)
            group = Group(name)
            for one in found.topic_partitions or ():
                if one.topic in topics and one.error:
                    group.error = one.error.str()
                elif one.topic in topics and one.offset >= 0:
                    partition = Partition(one.topic, one.partition)
                    if (metadata := read_metadata(one)) is None:
                        group.warning = "its offsets are copied without their commit metadata"
                    group.offsets[partition] = one.offset, metadata or ""
            return group

        names = sorted({one.group_id for one in listing.valid if one.group_id})
        return await asyncio.gather(*map(fetch, names))

    async def find_active_groups(self, groups: list[Group], topics: Collection[str]) -> list[str]:
        """Return the groups whose members read one of ``topics``, or may after a rebalance."""
        if not groups:
            return []
        names = [group.name for group in groups]
        futures = self.admin.describe_consumer_groups(names, request_timeout=TIMEOUT_S)
        descriptions = await collect_results(futures)

        def is_active(group: Group) -> bool:
            if isinstance(found := descriptions[group.name], str):
                if group.offsets:
                    raise Unavailable(f"cannot describe group {group.name}: {found}")
                return False
            if found.members and group.offsets and found.state != ConsumerGroupState.STABLE:
                return True
            assignments = (member.assignment for member in found.members if member.assignment)
            return any(one.topic in topics for its in assignments for one in its.topic_partitions)

        return [group.name for group in groups if is_active(group)]

    async def _fetch_metadata(self) -> Any:
        # Unlike list_topics(), this request does not block, so a rejected login is reported at once.
        self.admin.poll(0)
        # librdkafka reports a cause only every 30 s, but _ALL_BROKERS_DOWN after every attempt.
        self._errors[:] = [one for one in self._errors if one.name() != "_ALL_BROKERS_DOWN"][-2:]
        connected = self.admin.describe_cluster(request_timeout=TIMEOUT_S)
        while not connected.done():
            await asyncio.sleep(0.02)
            self.admin.poll(0)
            for one in self._errors:
                if not self.cluster_id and one.name() in {"_AUTHENTICATION", "_SSL"}:
                    raise NotAllowed(f"cannot log in to {self.description}: {one.str()}")
        try:
            connected.result()
            metadata = await asyncio.to_thread(self.admin.list_topics, timeout=TIMEOUT_S)
        except KafkaException as error:
            causes = [one.str() for one in self._errors if one.name() != "_ALL_BROKERS_DOWN"]
            reason = causes[-1] if causes else _text_of(error)
            raise Unavailable(f"cannot reach {self.description}: {reason}") from None
        self._errors.clear()
        return metadata


async def collect_results(futures: Mapping[_Key, Future[Any]]) -> dict[_Key, Any]:
    """Wait for the items of an admin request. The result of a failed item is a string."""
    return {key: await _result_of(future) for key, future in futures.items()}


async def _result_of(future: Future[Any]) -> Any:
    try:
        return future.result() if future.done() else await asyncio.wrap_future(future)
    except KafkaException as error:
        return _text_of(error)


def _text_of(error: KafkaException) -> str:
    cause = error.args[0]
    return str(cause.str() if isinstance(cause, KafkaError) else cause)
