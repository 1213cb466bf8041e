"""Decide the settings of a mirror topic, and what the target would reject."""

from dataclasses import dataclass, field
from typing import Final

from sprawl.client.topics import TopicDetails
from sprawl.configs.topic import TOPIC_SETTINGS
from sprawl.errors import SprawlError
from sprawl.kafka.admin.config_definitions import DEFINITIONS, parse_config
from sprawl.kafka.admin.topic_configs import overrides_of, to_settings
from sprawl.kafka.rejection import Rejected
from sprawl.limits import PARTITIONS_MAX, PAYLOAD_BYTES_MAX
from sprawl.mirror.kafka_cluster import RETENTION_CONFIGS, Configs, KafkaCluster, Topic
from sprawl.mirror.target import Fields, Target, is_promoted
from sprawl.util.concurrency import map_concurrently

# Copied even if the topic inherits them from the source's brokers.
_INHERITED: Final = frozenset(
    {
        *("cleanup.policy", "delete.retention.ms", "min.compaction.lag.ms"),
        *("max.compaction.lag.ms", "message.timestamp.type"),
        *("message.timestamp.before.max.ms", "message.timestamp.after.max.ms"),
    }
)
# Settings of a Sprawl source that have no Kafka config.
_COPIED_SETTINGS: Final = (
    "partitioner",
    "time_basis",
    "ttl_s",
    "dedup_window_s",
    "retention.count",
)
_OMITTED_SETTINGS: Final = ("retention.acknowledged", "durability")
# A stale broker can only report too few partitions, so these fields need no confirmation.
_UNCONFIRMED_FIELDS: Final = frozenset({"partitions", "mirror"})
_SETTINGS: Final = {one.name: one for one in TOPIC_SETTINGS}


@dataclass
class TopicPlan:
    """The changes for a source topic. ``settings`` is the body of a PUT, if one is needed.

    ``inherited`` has the defaults of the source's brokers that the target must store in the topic.
    ``deferral`` is the reason why a change is missing from ``settings``.
    """

    topic: Topic
    existing: TopicDetails | None = None
    settings: Fields | None = None
    age_limit_ms: int = -1
    error: str | None = None
    deferral: str | None = None
    warnings: list[str] = field(default_factory=list)
    inherited: dict[str, str] = field(default_factory=dict)
    was_promoted_and_deleted: bool = False

    @property
    def is_promoted(self) -> bool:
        return self.was_promoted_and_deleted or bool(self.existing and is_promoted(self.existing))

    def is_mirror_of(self, source: KafkaCluster) -> bool:
        """Return whether the target's topic was copied from this cluster."""
        mirror = self.existing.config.get("mirror") if self.existing else None
        return mirror is not None and mirror["cluster_id"] == source.cluster_id


async def plan_topics(source: KafkaCluster, target: Target, topics: list[Topic]) -> list[TopicPlan]:
    """Compare source topics with the target, without changing anything.

    An outdated retention limit would delete records, so every source broker must confirm a change.
    """
    all_configs = await source.describe_configs(topics)

    async def plan_topic(topic: Topic) -> TopicPlan:
        plan, configs = TopicPlan(topic), all_configs[topic.name]
        identity = topic.identity._asdict()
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
                _plan_settings(plan, configs, target)
        except (SprawlError, Rejected) as error:
            plan.error = str(error)
        return plan

    plans = await map_concurrently(plan_topic, topics)
    # This list is read last, so it has any topic that was promoted and deleted in the meantime.
    if absent := [one for one in plans if not (one.existing and one.existing.config.get("mirror"))]:
        promoted = await target.list_promoted(source.cluster_id)
        for plan in absent:
            if (plan.topic.name, plan.topic.identity.topic_id) in promoted:
                plan.was_promoted_and_deleted, plan.settings, plan.error = True, None, None
    changed = [one for one in plans if one.settings and one.settings.keys() - _UNCONFIRMED_FIELDS]
    compared = await source.compare_configs([one.topic for one in changed])
    for plan in changed:
        _replan_settings(plan, compared[plan.topic.name], target)
    return plans


def _replan_settings(plan: TopicPlan, configs: Configs | str, target: Target) -> None:
    """Defer the config changes that a broker does not confirm. Records are copied meanwhile."""
    proposed, plan.settings = plan.settings or {}, None
    if isinstance(configs, Configs) and (own := configs.disputed & configs.overrides):
        configs = f"the source's brokers differ in {min(own)}, so one has stale metadata"
    if isinstance(configs, Configs):
        try:
            _plan_settings(plan, configs, target)
        except (SprawlError, Rejected) as error:
            plan.error = str(error)
    elif plan.existing is None:
        plan.error = plan.deferral = configs
    else:
        plan.deferral = f"its config changes are not copied yet: {configs}"
        plan.warnings.append(plan.deferral)
        if "partitions" in proposed:
            plan.settings = {name: proposed[name] for name in _UNCONFIRMED_FIELDS}


def _plan_settings(plan: TopicPlan, configs: Configs, target: Target) -> None:
    wanted, plan.warnings = select_configs(configs, target.replicas_count)
    plan.warnings += [
        f"the source's brokers have different defaults for {name}"
        for name in sorted(configs.disputed & (RETENTION_CONFIGS | _INHERITED))
    ]
    inherited = wanted.keys() - configs.overrides
    plan.inherited = {
        one: wanted[one] for one in inherited if wanted[one] != DEFINITIONS[one].default
    }
    changes = _changed_configs(plan.existing, wanted, inherited, configs.disputed)
    if plan.existing is None:
        changes["partitioner"] = "murmur2"
    if plan.existing is None or len(plan.topic.leaders) > len(plan.existing.partitions):
        changes["partitions"] = len(plan.topic.leaders)
    expires_by_timestamp = True
    if configs.settings is not None:
        expires_by_timestamp = configs.settings.get("time_basis") == "record"
        _add_sprawl_settings(plan, configs.settings, changes)
    elif plan.topic.is_sprawl:
        plan.warnings.append(
            "its partitioner, time basis, TTLs and due times are copied only from a cluster of "
            "version 0.6.0 or later"
        )
    if expires_by_timestamp and "delete" in wanted.get("cleanup.policy", "delete"):
        plan.age_limit_ms = int(wanted.get("retention.ms", -1))
    if changes:
        plan.settings = changes | {"mirror": plan.topic.identity._asdict()}


def _add_sprawl_settings(plan: TopicPlan, source: Fields, changes: Fields) -> None:
    for setting in map(_SETTINGS.__getitem__, _COPIED_SETTINGS):
        value = setting.read(source, setting.default)
        if plan.existing is None or value != setting.read(plan.existing.config, setting.default):
            setting.write(changes, value)
    for setting in map(_SETTINGS.__getitem__, _OMITTED_SETTINGS):
        if setting.read(source, setting.default) != setting.default:
            plan.warnings.append(f"{setting.name} is not copied")


def select_configs(configs: Configs, replicas_count: int) -> tuple[dict[str, str], list[str]]:
    """Return the configs to set on the target, and warnings about the others."""
    selected, warnings = {}, []
    for name, text in sorted(configs.values.items()):
        is_inherited = name in _INHERITED and text != DEFINITIONS[name].default
        # Retention is always set, because the target may have its own default.
        if name in configs.overrides or name in RETENTION_CONFIGS or is_inherited:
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
        warnings.append(f"max.message.bytes is {size}: a record above 10 MiB cannot be copied")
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


def _changed_configs(
    existing: TopicDetails | None, wanted: dict[str, str], inherited: set[str], disputed: set[str]
) -> Fields:
    """Return the settings for the configs that differ. An existing topic keeps ``disputed`` ones.

    The target describes a retention limit as inherited if it has no hint and equals the node's
    default. Tools such as Terraform then see the same configs in both clusters.
    """
    unhinted = {
        name
        for name in inherited & RETENTION_CONFIGS
        if wanted[name] == "-1"
        or (int(wanted[name]) > 0 and (name != "retention.ms" or wanted[name].endswith("000")))
    }
    current: dict[str, str] = {}
    changes: dict[str, str | None] = dict(wanted)
    if existing is not None:
        unhinted -= disputed
        current, hints = (
            overrides_of(existing.config),
            existing.config.get("kafka", {}).get("hints", {}),
        )
        effective = dict.fromkeys(unhinted, "-1") | current
        changes = {
            name: wanted.get(name)
            for name in sorted((current | wanted).keys() - disputed)
            if effective.get(name) != wanted.get(name) or (name in unhinted and name in hints)
        }
    if not changes:
        return {}
    settings = to_settings(current, changes)
    settings["kafka"]["hints"] |= dict.fromkeys(unhinted)
    return settings
