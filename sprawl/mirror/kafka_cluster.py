"""Describe the topics of a cluster over the Kafka protocol.

An error or an incomplete response is never returned as an empty result.
"""

import asyncio
import base64
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from sprawl.delivery.state.config import HISTORY_SUFFIX
from sprawl.errors import NotAllowed, SprawlError, Unavailable
from sprawl.kafka.admin.config_definitions import DEFINITIONS, SETTINGS_CONFIG
from sprawl.kafka.topic_ids import topic_id_of
from sprawl.mirror.admin_client import apis
from sprawl.mirror.admin_client.client import AdminClient
from sprawl.mirror.admin_client.connection import Address
from sprawl.mirror.selection import Partition, Selection

OFFSETS_TOPIC: Final = "__consumer_offsets"
RETENTION_CONFIGS: Final = frozenset({"retention.ms", "retention.bytes"})
_TOPIC_RESOURCE: Final = 2
_TOPIC_CONFIG_SOURCE: Final = 1
_TOPICS_PER_REQUEST: Final = 200
_EARLIEST, _LATEST = -2, -1
_RETRY_BACKOFF_S: Final = 0.25


class Identity(NamedTuple):
    """Distinguishes topics with the same name. Before Kafka 2.8, ``topic_id`` is empty."""

    cluster_id: str
    topic_id: str


@dataclass
class Topic:
    """A topic, or the error that prevents describing it. ``leaders`` has None during an election."""

    name: str
    identity: Identity
    leaders: list[Address | None] = field(default_factory=list)
    is_sprawl: bool = False
    error: str | None = None

    @property
    def partitions(self) -> list[Partition]:
        return [Partition(self.name, number) for number in range(len(self.leaders))]


@dataclass
class Configs:
    """A topic's effective configs, and the names of those that are set on the topic itself.

    ``settings`` has the HTTP settings of a topic in Sprawl 0.6.0 or later. ``disputed`` names the
    configs for which the brokers have different values, which may include ``SETTINGS_CONFIG``.
    """

    values: dict[str, str]
    overrides: set[str]
    settings: dict[str, Any] | None = None
    disputed: set[str] = field(default_factory=set)


class Offsets(NamedTuple):
    """A partition's log start offset, last stable offset and high watermark."""

    start: int
    stable_end: int
    end: int

    @property
    def readable(self) -> range:
        return range(self.start, self.stable_end)


class KafkaCluster:
    """A source, or the target's listener. The error of a single item is a string in its place.

    ``patience_s`` is the time for which a request is repeated during a failover.
    """

    def __init__(self, config: Mapping[str, str], role: str = "source") -> None:
        self.cluster_id = ""
        self.has_offsets_topic = False
        self.patience_s = 10.0
        self.role: Final = role
        self.description: Final = f"the {role} at {config['bootstrap.servers']}"
        self.config: Final = {"client.id": "sprawl-mirror", **config}
        try:
            self.client: Final = AdminClient(self.config)
        except SprawlError as error:
            raise apis.in_context(error, f"invalid properties for the {role}") from None

    def close(self) -> None:
        """Close the connections."""
        self.client.close()

    async def repeat[Item](
        self, attempt: Callable[[], Awaitable[Item]], is_final: Callable[[Item], bool]
    ) -> Item:
        """Return the first final result, or the last one within ``patience_s``."""
        deadline_s = time.monotonic() + self.patience_s
        while not is_final(result := await attempt()) and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_BACKOFF_S)
        return result

    async def fetch_metadata(self, names: Collection[str] | None) -> Any:
        """Return a Metadata response for some topics, or all for None. Raise SprawlError."""
        try:
            metadata = await self.client.fetch_metadata(names)
        except SprawlError as error:
            action = "log in to" if isinstance(error, NotAllowed) else "reach"
            raise apis.in_context(error, f"cannot {action} {self.description}") from None
        self.cluster_id = metadata.cluster_id or "unknown"
        return metadata

    async def list_topics(self, selection: Selection) -> list[Topic]:
        """Describe the selected topics, in name order. Raise SprawlError."""
        listed = (await self.fetch_metadata(None)).topics
        self.has_offsets_topic = any(one.name == OFFSETS_TOPIC for one in listed)
        # Sprawl reports a job history as internal, so that the patterns of consumers skip it.
        copyable = (
            one for one in listed if not one.is_internal or one.name.endswith(HISTORY_SUFFIX)
        )
        selected = (one for one in copyable if selection.has_topic(one.name))
        return sorted(map(self._to_topic, selected), key=lambda topic: topic.name)

    async def describe_topics(self, names: Collection[str]) -> dict[str, Topic]:
        """Describe topics by name. Raise SprawlError."""
        found = {one.name: self._to_topic(one) for one in (await self.fetch_metadata(names)).topics}
        unknown = Identity(self.cluster_id, "")
        return {name: found.get(name, Topic(name, unknown, error="not listed")) for name in names}

    async def describe_configs(self, topics: Sequence[Topic]) -> dict[str, Configs | str]:
        """Return the configs that one broker has for each topic. Raise SprawlError."""
        configs: dict[str, Configs | str] = {}
        for part in split(topics, _TOPICS_PER_REQUEST):
            response = await self.client.ask_any(apis.DESCRIBE_CONFIGS, _configs_request(part))
            configs |= _configs_by_topic(part, response)
        return configs

    async def compare_configs(self, topics: Sequence[Topic]) -> dict[str, Configs | str]:
        """Return each topic's configs, with those on which the brokers disagree."""

        async def attempt(part: Sequence[Topic]) -> dict[str, Configs | str] | SprawlError:
            try:
                responses = await self.client.ask_all(apis.DESCRIBE_CONFIGS, _configs_request(part))
            except SprawlError as error:
                return error
            views = [_configs_by_topic(part, response) for response in responses]
            return {one.name: _merge_configs([it[one.name] for it in views]) for one in part}

        def is_settled(found: dict[str, Configs | str] | SprawlError) -> bool:
            # The brokers' own defaults may differ permanently.
            return isinstance(found, dict) and all(
                isinstance(one, Configs) and one.disputed.isdisjoint(one.overrides)
                for one in found.values()
            )

        configs: dict[str, Configs | str] = {}
        for part in split(topics, _TOPICS_PER_REQUEST):
            found = await self.repeat(partial(attempt, part), is_settled)
            if isinstance(found, SprawlError):
                # Each further request would wait for the same broker's timeout.
                detail = f"cannot read its configs: {found.detail}"
                return {one.name: configs.get(one.name, detail) for one in topics}
            configs |= found
        return configs

    async def list_offsets(self, topics: Iterable[Topic]) -> dict[Partition, Offsets | str]:
        """Return each partition's offsets. Raise SprawlError."""
        leaders = _leaders_of(topics)
        offsets: dict[Partition, Offsets | str] = {}

        async def attempt() -> list[Partition]:
            if failed := [one for one, found in offsets.items() if isinstance(found, str)]:
                latest = await self.describe_topics({one.topic for one in failed})
                leaders.update(_leaders_of(latest.values()))
            # One task per leader, so that an unreachable broker fails only its own partitions.
            by_leader = _group_by_leader(failed or leaders, leaders)
            for found in await asyncio.gather(*(self._list_on(*one) for one in by_leader.items())):
                offsets.update(found)
            return [one for one, found in offsets.items() if isinstance(found, str)]

        await self.repeat(attempt, lambda failed: not failed)
        return offsets

    async def offsets_of(self, partition: Partition) -> Offsets:
        """Return one partition's offsets. Raise SprawlError."""
        topic = (await self.describe_topics([partition.topic]))[partition.topic]
        found = (await self.list_offsets([topic])).get(partition)
        if not isinstance(found, Offsets):
            raise Unavailable(found or f"{self.description} does not list {partition}")
        return found

    async def search_timestamps(self, wanted: Mapping[Partition, int]) -> dict[Partition, int]:
        """Return the first offset with at least each timestamp, if any. Raise SprawlError."""
        topics = await self.describe_topics({one.topic for one in wanted})
        offsets = {}
        for leader, partitions in _group_by_leader(wanted, _leaders_of(topics.values())).items():
            results = await self._query(leader, {one: wanted[one] for one in partitions})
            for partition, found in results.items():
                if isinstance(found, str):
                    raise Unavailable(f"cannot search {partition} in {self.description}: {found}")
                if found >= 0:
                    offsets[partition] = found
        return offsets

    async def _list_on(
        self, leader: Address | None, partitions: list[Partition]
    ) -> dict[Partition, Offsets | str]:
        columns: list[dict[Partition, int | str]] = []
        # The last stable offset is read last, so only an open transaction keeps it below the end.
        for timestamp, is_stable in ((_EARLIEST, False), (_LATEST, False), (_LATEST, True)):
            if columns and all(isinstance(one, str) for one in columns[-1].values()):
                break
            wanted = dict.fromkeys(partitions, timestamp)
            columns.append(await self._query(leader, wanted, is_stable=is_stable))
        offsets: dict[Partition, Offsets | str] = {}
        for partition in partitions:
            match values := [column[partition] for column in columns]:
                case [int(start), int(end), int(stable_end)] if min(start, end, stable_end) >= 0:
                    offsets[partition] = Offsets(start, stable_end, max(end, stable_end))
                case _:
                    reason = next((one for one in values if isinstance(one, str)), "no offset")
                    offsets[partition] = f"cannot list its offsets in {self.description}: {reason}"
        return offsets

    async def _query(
        self, leader: Address | None, wanted: Mapping[Partition, int], *, is_stable: bool = False
    ) -> dict[Partition, int | str]:
        if leader is None:
            return dict.fromkeys(wanted, "it has no leader")
        by_topic = defaultdict(list)
        for (topic, number), timestamp in wanted.items():
            by_topic[topic].append({"partition_index": number, "timestamp": timestamp})
        topics = [{"name": name, "partitions": items} for name, items in by_topic.items()]
        fields = {"replica_id": -1, "isolation_level": int(is_stable), "topics": topics}
        try:
            response = await self.client.ask(leader, apis.LIST_OFFSETS, fields)
        except SprawlError as error:
            return dict.fromkeys(wanted, error.detail)
        found = {
            Partition(topic.name, one.partition_index): _detail_of(one) or one.offset
            for topic in response.topics
            for one in topic.partitions
        }
        return {one: found.get(one, "the response omits it") for one in wanted}

    def _to_topic(self, listed: Any) -> Topic:
        uuid = getattr(listed, "topic_id", None)
        # This is the form in which Kafka's tools print ids.
        topic_id = base64.urlsafe_b64encode(uuid.bytes).decode().rstrip("=") if uuid else ""
        partitions = sorted(listed.partitions, key=lambda one: one.partition_index)
        leaders = [self.client.brokers.get(one.leader_id) for one in partitions]
        error = _detail_of(listed) or (None if leaders else "it has no partitions yet")
        identity = Identity(self.cluster_id, topic_id)
        return Topic(listed.name, identity, leaders, topic_id_of(uuid) is not None, error)


def split[Item](items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    """Yield consecutive parts of at most ``size`` items."""
    return (items[start : start + size] for start in range(0, len(items), size))


def _detail_of(result: Any) -> str | None:
    return error.detail if (error := apis.error_of(result)) else None


def _configs_request(topics: Iterable[Topic]) -> dict[str, Any]:
    resources = [
        {
            "resource_type": _TOPIC_RESOURCE,
            "resource_name": one.name,
            "configuration_keys": [*DEFINITIONS, SETTINGS_CONFIG] if one.is_sprawl else None,
        }
        for one in topics
    ]
    return {"resources": resources}


def _configs_by_topic(topics: Iterable[Topic], response: Any) -> dict[str, Configs | str]:
    found = {one.resource_name: _to_configs(one) for one in response.results}
    omitted = "cannot read its configs: the response omits them"
    return {one.name: found.get(one.name, omitted) for one in topics}


def _merge_configs(views: Sequence[Configs | str]) -> Configs | str:
    """Combine the brokers' responses for one topic. The highest retention limit applies."""
    found = [one for one in views if isinstance(one, Configs)]
    if len(found) < len(views):
        return next(one for one in views if isinstance(one, str))
    merged, *others = found
    for other in others:
        merged.disputed |= {name for name, _ in merged.values.items() ^ other.values.items()}
        merged.overrides |= other.overrides
        for name in RETENTION_CONFIGS & merged.values.keys() & other.values.keys():
            limits = merged.values[name], other.values[name]
            merged.values[name] = max(limits, key=lambda it: (it.startswith("-"), len(it), it))
        if other.settings != merged.settings:
            merged.disputed.add(SETTINGS_CONFIG)
            merged.overrides.add(SETTINGS_CONFIG)
    return merged


def _to_configs(result: Any) -> Configs | str:
    if error := _detail_of(result) or (None if result.configs else "the response is empty"):
        return f"cannot read its configs: {error}"
    values = {one.name: one.value for one in result.configs if one.value is not None}
    try:
        settings = msgspec.json.decode(values.pop(SETTINGS_CONFIG, "null"), type=dict | None)
    except msgspec.DecodeError:
        return f"cannot read its configs: {SETTINGS_CONFIG} is not a JSON object"
    own = {one.name for one in result.configs if one.config_source == _TOPIC_CONFIG_SOURCE}
    return Configs(values, own & values.keys(), settings)


def _leaders_of(topics: Iterable[Topic]) -> dict[Partition, Address | None]:
    return {
        partition: leader
        for topic in topics
        for partition, leader in zip(topic.partitions, topic.leaders, strict=True)
    }


def _group_by_leader(
    partitions: Iterable[Partition], leaders: Mapping[Partition, Address | None]
) -> dict[Address | None, list[Partition]]:
    by_leader = defaultdict(list)
    for partition in partitions:
        by_leader[leaders.get(partition)].append(partition)
    return by_leader
