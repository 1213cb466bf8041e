"""The named tuples that ``sprawl._native`` returns and accepts.

``native/src/named_tuples.rs`` declares the same fields, and importing the extension fails if they
differ (``native/src/segment.rs`` declares ``UploadContext``). They are not a wire or storage
format, and orjson cannot encode them.
"""

from collections.abc import Sequence
from typing import NamedTuple


class ReadRequest(NamedTuple):
    """A request for one page of a partition, from a lower tier or from another node."""

    topic_id: int
    partition: int
    offset: int
    since_ns: int
    """The append time to start at, or 0 to start at ``offset``. A record time is negated."""
    end: int
    """The offset to stop at. For a local read, this is the first offset in memory."""
    records: int
    """The number of records wanted, 0 for a full page, or ``LARGE_PAGE``."""

    @property
    def partition_id(self) -> tuple[int, int]:
        """The topic id and partition number."""
        return self.topic_id, self.partition


class LogEntry(NamedTuple):
    """An envelope and its record batch."""

    kind: int
    slot: int
    epoch: int
    partition: int
    sequence: int
    topic_id: int
    append_ns: int
    expiry_ns: int
    records_count: int
    batch: bytes


class Extent(NamedTuple):
    """A verified extent header, whose encoded form is ``value``.

    It covers ``[lsn, end_lsn)`` and takes ``file_bytes`` at ``offset`` in the file ``file_number``.
    """

    kind: int
    file_number: int
    offset: int
    lsn: int
    end_lsn: int
    file_bytes: int
    value: bytes

    @property
    def end_offset(self) -> int:
        """The file offset after its last byte."""
        return self.offset + self.file_bytes


class LastBatch(NamedTuple):
    """A partition's last batch in an index value."""

    topic_id: int
    partition: int
    slot: int
    base: int
    records: int
    append_ns: int

    @property
    def partition_id(self) -> tuple[int, int]:
        """The topic id and partition number."""
        return self.topic_id, self.partition

    @property
    def end(self) -> int:
        """The offset after its last record."""
        return self.base + self.records


class ReplicaPosition(NamedTuple):
    """This node's log position in one slot."""

    slot: int
    epoch: int
    last_epoch: int
    """The epoch of the last entry, or 0 if there is none."""
    end: int
    """The sequence after the last entry."""
    synced: int
    """The sequence after the last fsynced entry."""
    committed: int
    """The high watermark."""


class CloudSpan(NamedTuple):
    """A partition's records in a segment, or those of them that expire together."""

    topic_id: int
    partition: int
    slot: int
    first: int
    last: int
    """The last offset, inclusive."""
    records: int = 0
    oldest_ns: int = 0
    newest_ns: int = 0
    log_bytes: int = 0
    """The size of the original log entries."""
    expiry_ns: int = 0
    """When the last record expires, or 0 for never."""

    @property
    def partition_id(self) -> tuple[int, int]:
        """The topic id and partition number."""
        return self.topic_id, self.partition


class PartitionOverRetention(NamedTuple):
    """A partition that exceeds its retention limits."""

    partition: tuple[int, int]
    """Topic id and partition number."""
    start_offset: int
    memory_offset: int
    """The first offset in memory."""
    cutoff_ns: int
    excess_bytes: int
    excess_records: int
    cloud_end: int
    """The offset below which data is only in the cloud, or 0."""


class CompactedPartition(NamedTuple):
    """A partition of a topic that has, or once had, a compacting policy."""

    id: tuple[int, int]
    """Topic id and partition number."""
    slots: tuple[int, int]
    """The slots of the partition and of its topic's record."""
    start_offset: int
    end: int
    """The offsets ``[start_offset, end)`` may be compacted. 0 suspends compaction."""
    cloud_end: int
    cutoff_ns: int
    """Later records are within the minimum compaction lag."""
    tombstone_cutoff_ns: int
    """Tombstone retention that began by this time has ended."""
    max_lag_s: int | None
    """The longest time between two full passes, if the topic limits it."""
    is_overdue: bool
    """Set by the compactor if records were just evicted because they reached the maximum lag."""


class SettledPartition(NamedTuple):
    """A stored partition that has settled ranges."""

    id: tuple[int, int]
    slot: int
    start_offset: int
    cloud_end: int
    """The offset after the cloud-only data, or 0."""
    settled_end: int
    """The offset after the last settled range."""


class ResizedBatch(NamedTuple):
    """A batch that compaction has shrunk from ``length`` to ``new_length`` bytes."""

    topic_id: int
    partition: int
    base: int
    records: int
    length: int
    new_length: int


class ProducerState(NamedTuple):
    """A producer's state in one partition. A missing value is -1."""

    producer_id: int
    producer_epoch: int
    last_sequence: int
    last_append_ms: int
    coordinator_epoch: int
    open_offset: int
    """The first offset of its open transaction."""


class PartitionTransaction(NamedTuple):
    """An open transaction in one partition."""

    topic_id: int
    topic: str
    partition: int
    producer_id: int
    producer_epoch: int
    first_offset: int
    started_ns: int
    coordinator_epoch: int
    """-1 if it is unknown."""


class PendingDeadLetter(NamedTuple):
    """A message that is waiting to be dead-lettered."""

    topic_id: int
    partition: int
    offset: int
    attempts: int
    is_terminated: bool
    """Whether a consumer terminated it."""


class Worker(NamedTuple):
    """A client process that consumes one subscription."""

    name: str
    consumer: int
    """The consumer id of its batch pulls with explicit acks: a hash of its name."""
    address: str
    seen_ns: int
    extended_until_ns: int
    """The end of the leases that it last extended."""


class RecordState(NamedTuple):
    """The state of one message in a subscription."""

    position: tuple[int, int, int]
    """The topic id, partition and offset."""
    name: str
    """One of the states that ``Subscription.message_state`` lists."""
    attempts: int
    until_ns: int
    """The end of the lease or delay, or 0."""
    leased_ns: int
    """The start of the lease, or 0."""
    blocker: int | None
    """The offset of the message that blocks this one."""
    last_error: str
    """Why an attempt failed, or empty."""
    cause: str = ""
    """If the name is ``settled``: ``acknowledged``, ``skipped``, ``dropped``, ``dead_lettered`` or
    ``unknown``. Otherwise it is empty."""


class ListedRecord(NamedTuple):
    """An unsettled message of a subscription."""

    state: RecordState
    topic: str
    timestamp_ms: int
    key: bytes | None


class ListingStep(NamedTuple):
    """The result of ``Subscription.list_messages``."""

    records: list[ListedRecord]
    next_position: tuple[int, int, int] | None
    """Where the next step starts, or None at the end."""
    want: ReadRequest | None
    """The page that the next step needs."""
    is_complete: bool
    """False if some states are unknown until restored progress is replayed."""
    previews: list[tuple[bytes, int]]
    """The start and the size of each record's value."""
    ids: list[tuple[str | None, str | None]]
    """The id that each record's publisher chose and, for a redriven copy, the original's id."""
    tasks: list[str | None]


class DeliverySummary(NamedTuple):
    """The numbers of unsettled messages by state, in some partitions of a subscription."""

    waiting: int
    delayed: int
    retrying: int
    blocked: int
    leased: int
    dead_lettered: int
    unread_delayed: int
    """The delayed messages that no pull has scanned."""
    is_exact: bool
    next_due_ns: int | None
    last_due: list[tuple[int, tuple[int, bool]]]
    blocker: tuple[RecordState, int] | None
    """The message that blocks the most others, and their number."""
    consumers: list[tuple[int, int, list[RecordState]]]
    """Each consumer's id, number of leases and oldest leases."""
    throttled_keys: int
    has_too_many_keys: bool


class OversizedRequest(NamedTuple):
    """A Kafka request that was discarded because it exceeds the limit that ``reason`` names."""

    key: int
    version: int
    correlation_id: int
    reason: str


class ProduceVerification(NamedTuple):
    """A Produce request that must be checked with its transaction coordinator."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    version: int
    partitions: list[tuple[int, int, int]]
    """The topic id, number and slot of each partition."""


class KafkaPartition(NamedTuple):
    """The leader and replicas of a partition, under their names in a Metadata response."""

    error_code: int
    partition_index: int
    leader_id: int
    leader_epoch: int
    replica_nodes: list[int]
    isr_nodes: list[int]
    offline_replicas: list[int]


class KafkaPendingSearch(NamedTuple):
    """A partition of a ListOffsets request that needs a search by timestamp."""

    key: tuple[int, int]
    """Its position in the request."""
    topic: str
    partition: int
    timestamp_ms: int | None
    """None asks for the largest timestamp."""


class IndexedPartition(NamedTuple):
    """The state of a local partition, for a search by timestamp."""

    id: tuple[int, int]
    slot: int
    epoch: int
    is_leader: bool
    start: int
    cloud_end: int
    last_stable: int
    end: int
    """The high watermark."""
    recent_spans: list[tuple[int, int, int]]
    """The adjacent spans that the leader has not stored yet. The last one is still open."""


class TimestampScanStep(NamedTuple):
    """The result of one step of a search by timestamp."""

    end: int
    """The next offset to scan."""
    cost: int
    """The work done, in bytes."""
    bound_ms: int
    """The largest timestamp, including those of aborted and expired records."""
    largest: tuple[int, int]
    """The largest timestamp of a readable record and its first offset, or -1 for both."""
    is_corrupt: bool


class UploadContext(NamedTuple):
    """The leader epoch, upload progress, aborted transactions and retention for ``build_segments``."""

    epoch: int = 0
    """The leader epoch, which is part of the object keys. 0 if there was no earlier leader."""
    covered: Sequence[tuple[int, int]] = ()
    """The last uploaded sequence per slot. Entries up to it are omitted."""
    slots: Sequence[int] | None = None
    """If given, the entries of other slots are verified and omitted."""
    aborted: Sequence[tuple[int, int, int, int]] = ()
    """The result of ``LogTransactions.aborted_batches``. These transactional batches get no rows."""
    start_offsets: Sequence[tuple[int, int, int]] = ()
    """Each is (topic id, partition, offset). Lower offsets get no rows."""
    classes: Sequence[tuple[int, int]] = ()
    """Each is (topic id, retention class). A class with at least 1 MiB gets its own files."""
    compresses_lightly: bool = False
    """Do not compress values that would shrink by less than 30%."""
    settled: Sequence[tuple[int, int, int, int]] = ()
    """Each is (topic id, partition, start, end). These offsets get no rows."""
    uses_xxh3: bool = False
    """Hash the files with XXH3-128 instead of SHA-256."""


type JobBatchSource = tuple[int, tuple[int, int]]
"""A subscription's id, and the topic id and number of a partition in which it has members."""

type JobBatchTopic = tuple[int, int, str, int]
"""A topic's id, partition count and partitioner, and the partition for its jobs without a key."""

type JobBatchDestination = tuple[str, int, int, list[tuple[int, bytes]]]
"""A topic's name and id, a partition, and the number and the JSON of each job for it."""
