"""The features that depend on the feature levels of a cluster's members.

Check one with ``supports(Feature.X)``: on the cluster view or the engine for all members, or on a
member for a request that only it receives. See "Feature levels" in docs/design/protocols.md.
"""

from enum import IntEnum
from typing import Final, Protocol

from sprawl.errors import NotAvailable

_RELEASE_BY_LEVEL: Final = {8: "0.2.0", 9: "0.3.0", 10: "0.4.0", 11: "0.5.0", 12: "0.6.0"}
SUPPORTED_FEATURE_LEVEL: Final = max(_RELEASE_BY_LEVEL)
"""The highest level of this version. A new cluster starts with it."""
BASE_FEATURE_LEVEL: Final = 12
"""The level that the code assumes. An older directory is raised to it when it is opened."""
BASE_RELEASE: Final = "0.6.0"
"""The release that introduced the base level, and the only one that can share a cluster with this."""
AUTOMATIC_LEVEL_MAX: Final = 11
"""The highest level that a node announces before an admin finalizes its upgrade."""


class Feature(IntEnum):
    """A feature, as the level that introduced it. The engine has a copy of those that it checks."""

    # Every peer has these. They remain because the Raft log of a cluster depends on them.
    BASE = 1
    STORAGE_NODES = 2  # A rejoin advances all slot epochs.
    QUORUM = 3  # A client has used `quorum`, so a crashed replica may lack acknowledged entries.
    SHARDING = 8  # A cluster is raised to this level with its fourth storage node.

    # Version 0.3.0. From here on, no node below the level of every member is admitted.
    ACKNOWLEDGED_RETENTION = 9
    ACTIVITY_HISTORY = 9
    CANCELLATION = 9
    CLEAN_OFFSETS = 9  # Replicas report how far they have compacted.
    CONSUMER_PROTOCOL = 9  # Kafka's `group.protocol=consumer`.
    DEAD_LETTER_KEYS = 9  # A message that fails again after a seek gets another dead letter.
    ENVELOPE_FLAGS = 9
    EXTENDED_BATCHES = 9  # Batches beyond the limits of HTTP publishes.
    FORCED_REMOVAL = 9  # `ForceRemove` raises a cluster to this level.
    HIDDEN_OFFSETS = 9  # In segment manifests.
    KAFKA_API_VERSIONS = 9  # The versions above an API's `version_max_in_upgrade`.
    KAFKA_CONFIGS = 9  # Stored topic and group configs.
    KAFKA_LEADER_EPOCHS = 9
    OPERATION_REQUESTS = 9  # Broker operations are forwarded as peer requests.
    PIPELINED_UPLOADS = 9  # A permit covers several builds.
    RATE_LIMITS = 9  # A subscription's `max_rate`.
    REPAIR = 9
    SCHEDULES = 9
    SLOT_REQUEST_FIELDS = 9  # A slot leader ignores unknown fields in the cloud tier's requests.
    START_OFFSETS = 9  # Retention takes effect through replicated records.
    TRANSACTIONS = 9

    # Version 0.4.0.
    BROKER_IDS = 10  # A member that joins is assigned a Kafka broker id.
    BUCKET_RECLAIM = 10  # Leaders report the removed rows of segments.
    CAPACITY_REPORTS = 10
    CONSISTENT_BACKUPS = 10  # The `pause` step of a backup.
    FOLLOWER_FETCH = 10
    FULL_COMPACTION = 10  # The peer requests of `sprawlctl tier compact`.
    LEADER_OVERRIDES = 10
    LOAD_GOSSIP = 10
    METADATA_FLUSH = 10  # A node that shuts down has the coordinator upload the metadata object.
    MOVE_HISTORY = 10  # The request for a node's recent leader moves.
    OFFSET_HISTORY = 10  # Transactions store the group offsets that they replace.
    QUEUES = 10  # Progress pages, and the subscription options that 0.3.0 would drop.
    QUIESCENCE = 10  # The Raft frames `Quiesced` and `Stalled`.
    RELEASED_KEYS = 10  # Records that release an idempotency key.
    SHARED_TRANSACTIONS = 10  # HTTP transactions share one transaction.
    TRANSACTION_WRITERS = 10  # A transaction's record names the credential that writes it.

    # Version 0.5.0.
    COMMIT_PROBES = 11  # A leader asks its followers why a slot commits nothing.
    FILTER_RESULTS = 11  # Progress records count filtered messages.
    MIRRORS = 11  # The topic settings `mirror` and `time_basis`, and imported log entries.
    FOLLOWER_COMMITS = 11  # A follower confirms the commit of a write that it has requested.
    STREAM_OVERDRAFT = 11  # A large write may exceed the credit of a forwarded stream.
    HELD_RANGES = 11  # Progress records store the keys of held messages.
    WATCH_LEASES = 11  # A request to watch partitions states the length of its lease.
    STREAM_POSITIONS = 11  # Forwarded streams carry position labels.
    USERS = 11  # User records and their operations.
    TOPIC_QUOTAS = 11  # The operations that share the usage of partition and storage quotas.
    TOPIC_BACKLOGS = 11  # The operation that checks a retention change.
    BULK_RETRIES = 11  # The shard request `PromoteRetries`.
    GROUP_DIAGNOSES = 11  # The operations that convert between offsets and times.
    CRON_WRAPAROUND = 11  # Schedules with a range such as `FRI-MON`.
    TIME_INDEX = 11  # The pages of the index of record timestamps.
    SEGMENT_MERGES = 11  # Replacement records, and the request `ListSequences`.
    INCREMENTAL_BACKUPS = 11  # The backup steps `offer` and `compare`, and backup format 3.
    REPLY_FORWARDING = 11  # The operation `PutReply`.

    # Version 0.6.0. From here on, a node announces a level only once the upgrade is finalized.
    FLUSH_PROGRESS = 12  # A leader reports whether it has finished a requested upload.
    XXH3_SEGMENTS = 12  # Manifest version 3, whose hash of the segment is XXH3-128.
    LOST_BATCHES = 12  # Records of the corrupt batches that uploads have omitted.
    STORED_AUDIT_FINDINGS = 12  # A node stores the segments that it has found unreadable.
    PINNED_TOMBSTONES = 12  # A horizon can pass the tombstones of delayed values, and then expires.
    LIVE_TOPICS_OBJECT = 12  # The bucket has the list of readable topics for other SQL engines.
    JOB_IDS = 12  # Idempotency keys outlive their window, and are found after partitions are added.
    JOB_STATE = 12  # Progress stores prefetched leases, failure reasons and settlement causes.
    CLAIMS = 12  # Partition leaders ask who needs a message, including consumer groups.
    TRANSACTION_TTLS = 12  # A transaction's record has the times at which its topics were added.
    DURABLE_REPLIES = 12  # Replies to requests are records in the slot of their topic.
    DIRECT_PULLS = 12  # The owner of a subscription delegates pulls and acks to other nodes.
    GROUP_MIGRATION = 12  # A consumer group's snapshot can have classic members.
    MIRROR_RECORDS = 12  # The coordinator stores deleted promoted topics and copied ACLs.
    PREVIEWS = 12  # The operations that compute the effects of a change.
    PUBLISHER_QUOTAS = 12  # Quotas are enforced for users that manage no topics.
    PUSH_BACKOFF = 12  # A subscription's record stores its webhook's `Retry-After`.
    OFFSET_JUMPS = 12  # A group's commit beyond a gap of lost offsets is stored.
    PROCESS_METRICS = 12  # The operation that collects the metrics of `-processes`.
    OFFSET_LOOKUPS = 12  # Coordinators ask leaders where the members of a group started.
    OFFSET_SKIPS = 12  # Leaders append skip entries after a forced removal.
    RECOVERY_POINT = 12  # The metadata object has the time up to which all messages are uploaded.
    SETTLED_RANGES = 12  # Records that make offsets above the log start offset obsolete.
    SUBSCRIPTION_OPERATIONS = 12  # Requests to subscriptions are forwarded as operations.
    SHARED_ACLS = 12  # A forwarded principal has only the digest of the bindings of `User:*`.
    DATA_RIGHTS = (
        12  # A topic's record has its dead-letter sources, and whether an admin deleted it.
    )
    ALL_PAGES = 12  # Leaders send the progress pages of a slot in several responses.

    TAGGED_SETTINGS = 12  # The tagged section of a topic's record.


class FeatureSupport(Protocol):
    """An object that knows the feature levels of the cluster's members."""

    def supports(self, feature: Feature, /) -> bool:
        """Return whether every member supports a feature."""


def require_feature(cluster: FeatureSupport, feature: Feature, what: str) -> None:
    """Raise NotAvailable, naming ``what``, while a member lacks a feature."""
    if not cluster.supports(feature):
        raise NotAvailable(describe_requirement(feature, what))


def describe_requirement(feature: Feature, what: str) -> str:
    """Explain what an admin must do before ``what`` is available."""
    return (
        f"{what} requires version {_RELEASE_BY_LEVEL[feature]} or later on every node; upgrade "
        "them, then finalize the upgrade with `sprawlctl cluster upgrade`"
    )


def common_level(cluster: FeatureSupport) -> int:
    """Return the highest level that every member supports."""
    return int(max(filter(cluster.supports, Feature)))


def release_of(level: int) -> str | None:
    """Return the release that introduced a level, or None if this version does not know it."""
    return _RELEASE_BY_LEVEL.get(level)
