"""Create a topic or update its configuration.

The operation is idempotent, and unsupported settings are rejected rather than ignored. ``replicas``
has no effect: replication is per slot, and always uses the maximum allowed count if there are
enough nodes.
"""

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Final, Literal

from sprawl._native import Engine
from sprawl.broker.topics.names import check_topic_name
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import partition_keys, refresh_topic
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import TopicInfo
from sprawl.configs.topic import TOPIC_SETTINGS
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.errors import Conflict, InvalidRequest, Unavailable
from sprawl.limits import HISTORY_RETENTION_S

DEAD_LETTER_SOURCES: Final = "$dead_letter_sources"
"""A member that only the broker sets. Its list is added to the topic's stored sources."""
COUNTS_BY_NAME: Final = "$counts_by_name"
"""Another such member. It makes a dead-letter topic count against every quota that matches it."""
CHARGED_TOPICS: Final = "$charged_topics"
"""Another such member. The quotas that cover one of its comma-separated items pay for the topic."""
IS_HISTORY: Final = "$history"
"""Another such member. It makes a topic a history, which patterns skip and only the broker writes."""
HISTORY_CONFIG: Final = {IS_HISTORY: True, "retention": {"age_s": HISTORY_RETENTION_S}}
"""The settings of a new history."""
# Leaves room for the other tagged settings.
_SOURCES_CHARS_MAX: Final = 6_000


def put_topic(
    engine: Engine, name: str, config: Mapping[str, object]
) -> Literal["created", "updated", "same"]:
    """Create a topic or update the settings in ``config``, leaving the others unchanged.

    Raises InvalidRequest (also for an unsupported durability level), Conflict if the partition
    count or the TTL of a compacted topic would shrink, and Unavailable while the cluster is
    enabling ``quorum`` durability.
    """
    check_topic_config(engine, name, config)
    if config.get("durability") == "quorum" and not engine.ask_quorum():
        raise Unavailable(
            "durability level quorum is being enabled; retry the request",
            location="/durability",
            retry_after_s=1,
        )
    return engine.topics.put(name, _engine_config(engine, name, config))


def check_put_topic(engine: Engine, name: str, config: Mapping[str, object]) -> None:
    """Raise as ``put_topic`` would for these settings, and change nothing."""
    check_topic_config(engine, name, config)
    engine.topics.check_put(name, _engine_config(engine, name, config))


def check_topic_config(engine: Engine, name: str, config: Mapping[str, object]) -> None:
    """Raise InvalidRequest or Conflict for settings that the engine does not validate itself."""
    reject_redrive_topic(check_topic_name(name))
    retention = config.get("retention")
    if (
        isinstance(retention, Mapping)
        and retention.get("acknowledged")
        and retention.get("age_s") == 0
    ):
        # These are the settings of a queue, whose workers would take history records for jobs.
        engine.reject_history_topic(name, "/retention")
    policy = config.get("cleanup_policy")
    if policy is not None and config.get("compaction") == (policy == "delete"):
        raise InvalidRequest(
            f"compaction contradicts cleanup_policy {policy!r}; set only cleanup_policy",
            code="invalid_member",
            location="/compaction",
        )
    if config.get("ttl_s") and (topic := engine.topics.get(name)) is not None:
        _check_ttl_change(topic["config"], config)
    durability = config.get("durability", "default")
    offered = engine.levels
    # With several replicas `disk` means `quorum-disk`, as for a single publish.
    is_disk = durability == "disk" and len(offered) > 1
    if durability != "default" and not is_disk and durability not in offered:
        lacks_disk = str(durability).endswith("disk") and not offered[-1].endswith("disk")
        cause = (
            ". Its disk tier is off, or its data directory is on tmpfs and -assumeDurableDisk is not set"
            if lacks_disk
            else ""
        )
        raise InvalidRequest(
            f"durability {durability!r} is not available on this node; use {' or '.join(offered)}{cause}",
            code="durability_unavailable",
            location="/durability",
            members={"offered": list(offered)},
        )


def _check_ttl_change(current: Mapping[str, object], changes: Mapping[str, object]) -> None:
    """Raise Conflict if a key's new records would expire before the ones that they replace."""
    policy = changes.get("cleanup_policy", current.get("cleanup_policy", "delete"))
    if not changes.get("compaction", policy != "delete"):
        return
    old_s, new_s = current.get("ttl_s") or 0, changes["ttl_s"]
    assert isinstance(old_s, int)
    assert isinstance(new_s, int)
    if not 0 < old_s <= new_s:
        raise Conflict(
            f"cannot shorten ttl_s of a compacted topic to {new_s}, because replaced and deleted "
            "values could reappear; use cleanup_policy compact,delete with retention.age_s",
            location="/ttl_s",
        )


def _engine_config(engine: Engine, name: str, config: Mapping[str, object]) -> dict[str, object]:
    """Convert a request to the argument of ``LogTopics.put``.

    The engine takes the tagged settings in a separate member, where None restores the default.
    """
    if (
        engine.has_history_owner(name)
        and engine.topics.get(name) is None
        and "mirror" not in config
    ):
        config = {**HISTORY_CONFIG, **config}
    tagged: dict[str, object] = {}
    if isinstance(added := config.get(DEAD_LETTER_SOURCES), list):
        stored = engine.dead_letters.stored_sources(name)
        tagged[DEAD_LETTER_SOURCES] = _join_sources([*stored, *added])
    tagged |= {
        one: config[one] for one in (COUNTS_BY_NAME, CHARGED_TOPICS, IS_HISTORY) if one in config
    }
    for setting in TOPIC_SETTINGS:
        if setting.tagged and setting.is_in(config):
            value = setting.read(config, setting.default)
            tagged[setting.name] = None if value == setting.default else value
    converted = {**config, "tagged": tagged} if tagged else dict(config)
    if isinstance(retention := config.get("retention"), Mapping):
        # The engine uses 0 for unlimited.
        converted["retention"] = {name: 0 if v is None else v for name, v in retention.items()}
    return converted


def _join_sources(sources: Sequence[str]) -> str:
    """Return the stored form of sources, or of one pattern that covers them if they are too many."""
    if len(text := ",".join(sorted(set(sources)))) <= _SOURCES_CHARS_MAX:
        return text
    columns = zip(*(one.split(".")[:-1] for one in sources), strict=False)
    shared = takewhile(lambda tokens: len(set(tokens)) == 1, columns)
    return ".".join([*(tokens[0] for tokens in shared), ">"])


def requests_compaction(config: Mapping[str, object]) -> bool:
    """Return whether topic settings turn compaction on."""
    return bool(config.get("compaction")) or config.get("cleanup_policy", "delete") != "delete"


def find_key_moving_setting(
    engine: Engine, topic: TopicInfo, changes: Mapping[str, object]
) -> str | None:
    """Return the setting in ``changes`` that sends a topic's keys to other partitions, if any.

    A mirror follows its source, so it has none.
    """
    if engine.mirrors.get(topic["name"]):
        return None
    old_count, partitioner = len(topic["partitions"]), topic["config"]["partitioner"]
    count = changes.get("partitions", old_count)
    assert isinstance(count, int)
    if count > old_count:
        return "partitions"
    is_changed = changes.get("partitioner", partitioner) != partitioner
    return "partitioner" if count > 1 and is_changed else None


async def reject_moved_compacted_keys(
    engine: Engine, partitions: Partitions | None, name: str, changes: Mapping[str, object]
) -> None:
    """Raise Conflict if a change would move the keys of a compacted topic that has messages.

    Raises Unavailable if a partition has no leader.
    """
    topic = engine.topics.get(name)
    if topic is None or (field := find_key_moving_setting(engine, topic, changes)) is None:
        return
    if not Retention.of(topic["config"], changes).compacts:
        return
    if any(
        one["records"] for one in (await refresh_topic(engine, partitions, topic))["partitions"]
    ):
        raise Conflict(
            f"changing {field} of compacted topic {name} moves keys, so their stored values would "
            "survive later values and tombstones; to change it anyway, pass ?force=true, or "
            "--force to `sprawlctl topic edit`",
            code="topic_conflict",
            location=f"/{field}",
        )


async def check_remote_ttls(engine: Engine, partitions: Partitions | None, name: str) -> None:
    """Raise Conflict if a topic that is not compacted yet has messages that will expire.

    Raises Unavailable if a partition cannot be checked.
    """
    if partitions is None or engine.leads_topic(name):
        return
    topic = engine.topics.get(name)
    if topic is None or requests_compaction(topic["config"]):
        return
    keys = partition_keys(topic["topic_id"], len(topic["partitions"]))
    found = await partitions.describe(keys, with_ttls=True)
    for key in keys:
        if key not in found:
            detail = f"partition {key[1]} of topic {name} has no reachable replica"
            raise Unavailable(detail, code="no_leader", retry_after_s=1)
        if found[key].get("has_ttls"):
            raise Conflict(
                f"cannot enable compaction while messages in partition {key[1]} have a TTL, because "
                "replaced and deleted values could reappear; set ttl_s to 0 and wait for those "
                "messages to expire, or use a new topic",
                code="topic_conflict",
                location="/cleanup_policy",
            )
