"""Decide the settings of a mirror topic, and what the target would reject."""

from dataclasses import dataclass, field
from typing import Final

from sprawl.client.topics import TopicDetails
from sprawl.concurrency import map_concurrently
from sprawl.errors import SprawlError
from sprawl.kafka.admin.config_definitions import DEFINITIONS, parse_config
from sprawl.kafka.admin.topic_configs import overrides_of, to_settings
from sprawl.kafka.rejection import Rejected
from sprawl.limits import PARTITIONS_MAX, PAYLOAD_BYTES_MAX
from sprawl.mirror.kafka_cluster import Configs, KafkaCluster, Topic
from sprawl.mirror.target import Fields, Target, is_promoted

# Always set, because the target may have its own default retention.
_RETENTION: Final = frozenset({"retention.ms", "retention.bytes"})
# Copied even if the topic inherits them from the source's brokers.
_INHERITED: Final = frozenset(
    {
        *("cleanup.policy", "delete.retention.ms", "min.compaction.lag.ms"),
        *("max.compaction.lag.ms", "message.timestamp.type"),
        *("message.timestamp.before.max.ms", "message.timestamp.after.max.ms"),
    }
)


@dataclass
class TopicPlan:
    """The changes for a source topic. ``settings`` is the body of a PUT, if one is needed."""

    topic: Topic
    existing: TopicDetails | None = None
    settings: Fields | None = None
    age_limit_ms: int = -1
    error: str | None = None
    warnings: list[str] = field(default_factory=list)

    @property
    def is_promoted(self) -> bool:
        return self.existing is not None and is_promoted(self.existing)

    def is_mirror_of(self, source: KafkaCluster) -> bool:
        """Return whether the target's topic was copied from this cluster."""
        mirror = self.existing.config.get("mirror") if self.existing else None
        return mirror is not None and mirror["cluster_id"] == source.cluster_id


async def plan_topics(source: KafkaCluster, target: Target, topics: list[Topic]) -> list[TopicPlan]:
    """Compare source topics with the target, without changing anything."""
    all_configs = await source.describe_configs(topics)

    async def plan_topic(topic: Topic) -> TopicPlan:
        plan, configs = TopicPlan(topic), all_configs[topic.name]
        identity = {"cluster_id": source.cluster_id, "topic_id": topic.topic_id}
        try:
            if "" in topic.name.split("."):
                plan.error = "a Sprawl topic name cannot have leading, trailing or consecutive dots"
                return plan
            plan.existing = await target.find_topic(topic.name)
            if error := topic.error or _find_conflict(topic, plan.existing, identity):
                plan.error = error
            elif isinstance(configs, str):
                plan.error = configs
            elif not plan.is_promoted:
                wanted, plan.warnings = select_configs(configs, target.replicas_count)
                if "delete" in wanted.get("cleanup.policy", "delete"):
                    plan.age_limit_ms = int(wanted.get("retention.ms", -1))
                if changes := _changed_settings(topic, plan.existing, wanted):
                    plan.settings = changes | {"mirror": identity}
        except (SprawlError, Rejected) as error:
            plan.error = str(error)
        return plan

    return await map_concurrently(plan_topic, topics)


def select_configs(configs: Configs, replicas_count: int) -> tuple[dict[str, str], list[str]]:
    """Return the configs to set on the target, and warnings about the others."""
    selected, warnings = {}, []
    for name, text in sorted(configs.values.items()):
        is_inherited = name in _INHERITED and text != DEFINITIONS[name].default
        if name in configs.overrides or name in _RETENTION or is_inherited:
            try:
                selected[name] = parse_config(name, text)
            except Rejected as error:
                warnings.append(f"a config is not copied: {error}")
    # These name brokers of the source.
    for role in ("leader", "follower"):
        selected.pop(f"{role}.replication.throttled.replicas", None)
    if int(selected.get("min.insync.replicas", 1)) > replicas_count:
        count = selected.pop("min.insync.replicas")
        warnings.append(f"min.insync.replicas={count} is not copied: the target has fewer replicas")
    if (size := int(configs.values.get("max.message.bytes", 0))) > PAYLOAD_BYTES_MAX:
        warnings.append(f"max.message.bytes is {size}: a record above 10 MiB stops its partition")
    return selected, warnings


def _find_conflict(topic: Topic, existing: TopicDetails | None, identity: Fields) -> str | None:
    if (count := len(topic.leaders)) > PARTITIONS_MAX:
        return f"it has {count} partitions, and the limit is {PARTITIONS_MAX}"
    if existing is None:
        return None
    if not (mirror := existing.config.get("mirror")):
        return "the target has an ordinary topic with this name; delete or exclude it"
    if mirror["cluster_id"] != identity["cluster_id"]:
        return f"the target's topic is a mirror of another cluster, {mirror['cluster_id']}"
    if mirror["topic_id"] != identity["topic_id"]:
        return "it was recreated in the source; delete the target's topic to copy it again"
    return None


def _changed_settings(
    topic: Topic, existing: TopicDetails | None, wanted: dict[str, str]
) -> Fields:
    partitions = {"partitions": len(topic.leaders)}
    if existing is None:
        return to_settings({}, wanted) | partitions | {"partitioner": "murmur2"}
    current = overrides_of(existing.config)
    changes = {
        name: wanted.get(name) for name in current | wanted if current.get(name) != wanted.get(name)
    }
    has_grown = len(topic.leaders) > len(existing.partitions)
    return (to_settings(current, changes) if changes else {}) | (partitions if has_grown else {})
