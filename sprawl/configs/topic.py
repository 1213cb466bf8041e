"""The settings of a topic."""

from typing import Final, Literal

from sprawl import limits
from sprawl.configs.setting import Object, Setting, bounded, integer

# The largest integer that every JSON implementation represents exactly is 2**53 - 1.
_AMOUNT: Final = integer(0, 2**53 - 1)
_SECONDS: Final = integer(0, limits.TTL_S_MAX)
_INT_MAX: Final = 2**31 - 1
_LONG: Final = integer(0, 2**63 - 1)
_HTTP_ONLY: Final = ("client", "cli", "console", "resource")

# fmt: off
TOPIC_SETTINGS: Final = (
    Setting("partitions", integer(1, limits.PARTITIONS_MAX), 1,
            "Number of partitions; it can only increase"),
    Setting("replicas", integer(1, limits.REPLICAS_WANTED_COUNT), None,
            "No effect; a topic has three, or one per storage node in a smaller cluster",
            omitted_from=("console", "resource", "manual")),
    Setting("retention", Object("Retention"), None,
            "Retention limits of a topic. Null or 0 means unlimited"),
    Setting("retention.age_s", _SECONDS, 0, "Maximum age of a message",
            unit="seconds", is_zero_unlimited=True, is_nullable=True, kafka="retention.ms"),
    Setting("retention.bytes", _AMOUNT, 0, "Bytes kept per partition",
            unit="bytes", is_zero_unlimited=True, is_nullable=True, kafka="retention.bytes"),
    Setting("retention.count", _AMOUNT, 0, "Messages kept per partition",
            is_zero_unlimited=True, is_nullable=True),
    Setting("retention.acknowledged", bool, False,
            "Remove the messages that all subscriptions have settled",
            link="reference/subscriptions.md#acknowledged-retention"),
    Setting("ttl_s", _SECONDS, 0, "TTL of messages that have none of their own",
            unit="seconds", is_zero_unlimited=True),
    # `Engine.levels` lists the levels that a node supports.
    Setting("durability", Literal["default", "memory", "disk", "quorum", "quorum-disk", "cloud"],
            "default", "Default durability level of a publish; cloud is not available yet",
            link="reference/guarantees.md#durability"),
    Setting("discard", Literal["old", "new"], "new",
            "When storage is full, reject new messages or drop old ones; the default is old "
            "without a disk tier"),
    Setting("dedup_window_s", integer(0, limits.DEDUP_WINDOW_S_MAX), 600,
            "How long idempotency keys are remembered; 0 deduplicates only resends",
            unit="seconds", link="reference/guarantees.md#deduplication"),
    Setting("compaction", bool, False, "True is short for the cleanup policy compact",
            omitted_from=_HTTP_ONLY),
    Setting("cleanup_policy", Literal["delete", "compact", "compact,delete"], "delete",
            "Remove messages by the retention limits, by key compaction, or both",
            kafka="cleanup.policy", link="reference/topics.md#key-compaction"),
    Setting("tombstone_retention_s", _SECONDS, 86_400,
            "Minimum time that a tombstone outlives its key's older messages",
            unit="seconds", kafka="delete.retention.ms"),
    Setting("min_compaction_lag_s", _SECONDS, 0,
            "Minimum age at which a message is compacted or replaces an older one",
            unit="seconds", kafka="min.compaction.lag.ms"),
    Setting("partitioner", Literal["xxh3", "murmur2"], "murmur2",
            "Key hash; murmur2 matches Kafka's Java client", link="reference/topics.md#partitioner"),
    Setting("max_message_bytes", integer(1, limits.PAYLOAD_BYTES_MAX), limits.PAYLOAD_BYTES_MAX,
            "Largest payload", unit="bytes", kafka="max.message.bytes"),
    Setting("time_basis", Literal["append", "record"], "append",
            "Whether age limits and start times use the append time or the record's timestamp",
            link="reference/topics.md#record-time"),

    Setting("mirror", Object("Mirror"), None,
            "The source of a new topic that accepts only imports until it is promoted",
            omitted_from=_HTTP_ONLY, link="mirror.md"),
    Setting("mirror.cluster_id", bounded(str, 255), "", "Id of the source cluster"),
    Setting("mirror.topic_id", bounded(str, 255), "", "Id of the source topic"),
    Setting("mirror.promoted", bool, False, "Whether the topic accepts publishes"),
    Setting("promoted_at_s", integer(0, 2**33), 0,
            "Unix time of the promotion, which starts a grace period for expired records",
            unit="seconds", tagged=True, omitted_from=_HTTP_ONLY,
            link="reference/mirror.md#expired-records"),
    Setting("sqs_queue", bool, False, "Whether the SQS API may use and delete it as a queue's topic",
            tagged=True, omitted_from=_HTTP_ONLY, link="reference/sqs.md#mapping"),

    Setting("kafka", Object("KafkaConfig"), None,
            "Topic settings that follow Kafka's configuration. Null removes a limit or a hint",
            omitted_from=_HTTP_ONLY, link="reference/kafka.md#topic-configs"),
    Setting("kafka.timestamp_type", Literal["CreateTime", "LogAppendTime"], "CreateTime",
            "Whether the producer or the broker sets a record's timestamp",
            kafka="message.timestamp.type"),
    Setting("kafka.timestamp_before_max_ms", _LONG, None,
            "How far a timestamp may be behind the broker's clock",
            unit="milliseconds", is_nullable=True, kafka="message.timestamp.before.max.ms"),
    Setting("kafka.timestamp_after_max_ms", _LONG, None,
            "How far a timestamp may be ahead of the broker's clock",
            unit="milliseconds", is_nullable=True, kafka="message.timestamp.after.max.ms"),
    Setting("kafka.max_batch_bytes", integer(0, _INT_MAX), None,
            "Largest produced batch, as it is sent", unit="bytes", is_nullable=True),
    Setting("kafka.min_insync_replicas", integer(1, _INT_MAX), 1,
            "In-sync replicas that acks=all needs", kafka="min.insync.replicas"),
    Setting("kafka.max_compaction_lag_s", integer(1, limits.TTL_S_MAX), None,
            "Longest time between two full compaction passes",
            unit="seconds", is_nullable=True, kafka="max.compaction.lag.ms"),
    Setting("kafka.retention_bytes_is_minimum", bool, False,
            "Whether retention.bytes is the least that is kept, instead of the most"),
    Setting("kafka.hints", dict[str, str | None], None, "The text of the configs that clients set"),
)
# fmt: on
