"""The interface of the native storage engine, ``sprawl._native.Engine``.

Every method is synchronous, returns within a millisecond, and raises errors from ``sprawl.errors``.
Times are nanoseconds since the Unix epoch. Unit tests substitute a Python model.
"""

from collections.abc import Sequence
from typing import Literal, NotRequired, Protocol, TypedDict

from sprawl._native import LogTransactions, Page, Slice
from sprawl.native_types import ReadRequest


class TierUsage(TypedDict):
    """A topic's or partition's usage of one storage tier. Each message counts in only one tier."""

    records: int
    bytes: int
    oldest_ns: int | None
    newest_ns: int | None


class UsageByTier(TypedDict):
    """Usage of each enabled tier. A message is counted in the fastest tier that stores it."""

    memory: TierUsage
    disk: NotRequired[TierUsage]
    cloud: NotRequired[TierUsage]


class PartitionInfo(TypedDict):
    """The state of one partition, whose offsets are ``[low_offset, high_offset)``.

    ``bytes`` is the size of its batches in all tiers. The times are None if it is empty.
    """

    partition: int
    slot: int
    epoch: int
    low_offset: int
    high_offset: int
    last_stable_offset: NotRequired[int]
    """Present if the partition has had a transaction."""
    records: int
    bytes: int
    oldest_ns: int | None
    newest_ns: int | None
    tiers: UsageByTier


class TopicInfo(TypedDict):
    """A topic with its partitions and its complete configuration."""

    name: str
    topic_id: str
    config: dict[str, object]
    partitions: list[PartitionInfo]
    created_ns: int


class TopicSummary(TypedDict):
    """A topic's totals over all partitions. ``partitions`` is the partition count."""

    name: str
    topic_id: str
    partitions: int
    records: int
    bytes: int
    oldest_ns: int | None
    newest_ns: int | None
    created_ns: int
    deleted_ns: NotRequired[int]
    tiers: UsageByTier


HiddenBy = Literal["open_transaction", "earlier_transaction", "aborted_transaction"]
"""Why consumers cannot read a stored message: its own transaction, or an earlier open one."""


class StoredMessage(TypedDict):
    """One record as stored."""

    topic: str
    payload: bytes
    tombstone: NotRequired[bool]
    key: str | bytes | None
    headers: list[tuple[str | bytes, str | bytes]]
    null_headers: NotRequired[list[int]]
    content_type: str | None
    timestamp_ms: int
    ttl_s: int | None
    append_ns: int
    due_ns: int | None
    hidden_by: NotRequired[HiddenBy]


class Stats(TypedDict):
    """A consistent reading of the node's counters, gauges and latency histograms.

    ``histograms`` has one list per stage (``metrics.registry.STAGES``). Entry i counts durations in
    nanoseconds with ``2**(i-1) <= d < 2**i``; entry 0 counts zeros and the last entry has no upper
    bound. ``sums_ns`` is the total duration per stage.
    """

    counters: dict[str, int]
    gauges: dict[str, int]
    histograms: NotRequired[dict[str, list[int]]]
    sums_ns: NotRequired[dict[str, int]]


class Reader(Protocol):
    """A cursor over a topic or pattern that returns messages encoded for sending."""

    @property
    def messages(self) -> int:
        """The number of messages returned by the last ``pull``."""

    @property
    def more(self) -> bool:
        """Whether more messages are available now."""

    @property
    def ended(self) -> bool:
        """Whether the read is finished, because the topic was deleted or its limit was reached."""

    @property
    def cursor(self) -> str:
        """The position after the last message returned."""

    @property
    def want(self) -> ReadRequest | None:
        """The page that must be loaded from disk or cloud before the next pull, if any."""

    def feed(self, page: Page) -> None:
        """Supply the batches that the reader requested from disk or cloud through ``want``."""

    def pull(self, bytes_max: int, messages_max: int, now_ns: int) -> bytes | None:
        """Return the next encoded messages, or None if there are none.

        The result respects both limits but always has at least one message, so that a large message
        cannot block the reader.
        """

    def cursor_heartbeat(self) -> bytes | None:
        """Encode the cursor again. Return None without ``cursors=true``, or if the node may be stale."""

    def label(self) -> None:
        """Add the labels with which a proxy tracks the position of a forwarded stream."""

    @property
    def label_bytes(self) -> int:
        """The size of the labels in the last pull."""


class Engine(Protocol):
    """The log and its topics."""

    has_all_metadata: bool
    """Whether this node knows the committed topics and subscriptions of every slot."""

    @property
    def levels(self) -> Sequence[str]:
        """The durability levels that this node offers, weakest first."""

    @property
    def transactions(self) -> LogTransactions:
        """The transactions of the local partitions."""

    def set_cors_origins(self, origins: Sequence[str]) -> None:
        """Accept publishes from pages of these origins."""

    @property
    def leads_all(self) -> bool:
        """Whether this node leads every slot, so that no request is forwarded."""

    def led_slots(self) -> list[int]:
        """Return the slots that this node leads."""

    def leads_slot(self, slot: int) -> bool:
        """Return True if this node leads the slot."""

    def add_unsent(self, size: int, /) -> None:
        """Adjust the count of response bytes that clients have not read yet."""

    @property
    def is_caught_up(self) -> bool:
        """Whether every slot has a leader and this node has all data known to be committed."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """Return the expiry time ``until_ns``, extended by any downtime after ``since_ns``."""

    def is_dirty(self) -> bool:
        """Return True if the end of the current tick has work to do."""

    def local_mark(self) -> int:
        """Like ``mark``, for a caller that waits only for the local fsync."""

    def uncommitted_ends(self, slots: bytes) -> list[tuple[int, int, int]]:
        """Return (slot, epoch, end) of the slots in a bitset that have uncommitted entries.

        Returns none unless this node leads them all, and one follower completes their quorums.
        """

    def has_synced_as_leader(self, ends: Sequence[tuple[int, int, int]]) -> bool:
        """Return whether this node has synced up to these ends, and still leads in their epochs."""

    def can_confirm_commits(self, slots: bytes) -> bool:
        """Return whether this node is an assigned, in-sync follower of the slots in a bitset."""

    def confirm_commit(
        self, ends: Sequence[tuple[int, int, int]]
    ) -> Literal["unknown", "awaits_leader", "awaits_fsync", "committed"]:
        """Return what this replica knows about the commit of ends that their leader has synced."""

    def mark(self) -> int:
        """Return the commit sequence that covers all writes so far, or 0 without a disk tier.

        Commit sequences number the groups of writes that are synced together. A caller waits for
        this one to learn that its writes are durable.
        """

    def ask_quorum(self) -> bool:
        """Request that the cluster enable ``quorum`` durability. Return True if it is enabled."""

    def unused_slots(self, slots: Sequence[int]) -> list[int]:
        """Return those of ``slots`` that have no partition of a live topic."""

    def topic_put(
        self, name: str, config: dict[str, object]
    ) -> Literal["created", "updated", "same"]:
        """Create or update a topic.

        ``config`` has the fields of ``PUT /v1/topics/{topic}``, with 0 for unlimited. Omitted
        fields keep their current or default value. Raises InvalidRequest, RateLimited, or Conflict
        if the change cannot be applied.
        """

    def topic_get(self, name: str) -> TopicInfo | None:
        """Return the topic, or None if it does not exist."""

    def mirror_topic(self, name: str) -> tuple[str, int, int, str, str] | None:
        """Return a mirror's name, id, partition count, source cluster id and source topic id.

        Returns None for an unknown, ordinary or promoted topic.
        """

    def mirror_topics(self) -> list[tuple[str, int, int, str, str]]:
        """Return every ``mirror_topic``, in any order."""

    def topic_id_and_partitions(self, name: str) -> tuple[int, int] | None:
        """Return a topic's id and partition count in constant time, or None if it does not exist."""

    def quota_put(
        self, user: str, patterns: Sequence[str], partitions: int, stored_bytes: int
    ) -> None:
        """Set a user's quota on the topics that match ``patterns``. A limit of 0 is unlimited."""

    def quota_remove(self, user: str) -> None:
        """Remove a user's quota."""

    def quota_usage(self, user: str) -> tuple[int, int] | None:
        """Return the partitions and stored bytes that count against a user's quota."""

    def quota_measure_bytes(self, is_full: bool) -> dict[str, int]:
        """Return the bytes in led partitions by user: all if ``is_full``, else the changed ones."""

    def quota_set_remote_bytes(self, by_user: dict[str, int], is_full: bool) -> None:
        """Set the bytes in partitions that other nodes lead. ``is_full`` resets all other users."""

    def quota_limits_partitions(self, topic: str) -> bool:
        """Return True if a partition quota covers the topic name."""

    def quota_admit_partitions(
        self, topic: str, count: int, reserved: Sequence[tuple[str, int]]
    ) -> None:
        """Raise RateLimited unless a topic may have ``count`` partitions besides those reserved."""

    def topic_entry(self, name: str) -> tuple[str, str, int, int, int | None] | None:
        """Return the fields of a topic's ``TopicEntry``, or None."""

    def topic_entries(
        self, after: tuple[int, int] | None, limit: int
    ) -> tuple[list[tuple[str, str, int, int, int | None]], tuple[int, int] | None]:
        """Like ``topics_page``, but return each ``topic_entry``, and omit redrive topics."""

    def topics_page(
        self,
        prefix: str | tuple[str, ...],
        after: tuple[int, int] | None,
        limit: int,
        *,
        deleted: bool = False,
        search: str = "",
    ) -> tuple[list[TopicSummary], tuple[int, int] | None]:
        """Return a page of topics in creation order, and ``after`` for the next page or None.

        ``after`` is the creation time and id of a topic, which need not exist any more. None starts
        at the beginning.
        """

    def is_known(self, topic_id: int) -> bool:
        """Return True if the topic exists, or is deleted and can still be restored."""

    def topics_for_segment(
        self, ids: Sequence[int]
    ) -> list[tuple[int, str | None, list[tuple[int, int]]]]:
        """Return (id, name, TTL history) for each topic id. The name is None for an unknown topic.

        The TTL history lists (effective from, TTL in seconds) pairs, oldest first.
        """

    def leads_topic(self, name: str) -> bool:
        """Return True if this node leads all of the topic's partitions, or would create it."""

    def supports(self, feature: int) -> bool:
        """Return whether every member of the cluster supports a ``Feature``."""

    def has_acknowledged_topic(self, pattern: str) -> bool:
        """Return whether a name or pattern matches a topic with acknowledged retention."""

    def acknowledged_partitions(self) -> list[tuple[int, str, list[tuple[int, int]]]]:
        """List the non-empty partitions with acknowledged retention that this node leads.

        Each entry is a topic id, the topic's name, and (partition, log start offset) pairs.
        A call covers the topics that have changed since the last one, and a few others in turn.
        """

    def remove_acknowledged(self, partition_id: tuple[int, int], offset: int) -> None:
        """Raise the log start offset of a partition that ``acknowledged_partitions`` lists."""

    def topic_purge(self, name: str, offsets: Sequence[int]) -> None:
        """Remove the messages below one committed offset per partition. Raises NotFound."""

    def topic_purge_deleted(self, name: str, topic_id: str | None) -> TopicInfo:
        """Purge the deleted topics with this name or id and return the newest. Raises NotFound."""

    def topic_delete(self, name: str, now_ns: int) -> bool:
        """Delete a topic, restorable during its grace period. Return False if it is unknown."""

    def topic_undelete(
        self, name: str, topic_id: str | None = None, *, rename: bool = False
    ) -> str:
        """Restore a deleted topic and return its name. Raises NotFound or Conflict.

        ``topic_id`` selects one of several deleted topics called ``name``. With ``rename``, the
        topic gets a new name if its own is in use.
        """

    def message(
        self, topic_id: str, partition: int, offset: int, page: Page | None = None
    ) -> StoredMessage | ReadRequest | Literal["hidden"] | None:
        """Return a message, or None if it is unknown. Raises Expired if it has aged out.

        Returns a ``ReadRequest`` if the message was evicted from memory. Read that page and call again
        with ``page``. Returns ``hidden`` for a transaction marker or a removed aborted record.
        """

    def release_key(self, position: tuple[int, int, int], append_ns: int, now_ns: int) -> None:
        """Let the next publish with a message's idempotency key store a new message.

        ``position`` is its topic id, partition and offset. Raises Unavailable on a follower.
        """

    def uploaded_ranges(self, until_ns: int) -> list[tuple[str, tuple[int, int], int, int]]:
        """List the led partitions that have messages from ``until_ns`` or earlier in the cloud tier.

        Each has its topic's name, its topic id and number, and its first and end offset in that tier.
        """

    def message_by_key(self, key: str) -> tuple[str, int, int] | None:
        """Return the topic id, partition and offset of the message with this idempotency key.

        Returns None if the key has expired or is indexed on disk.
        """

    def unindexed(self, below_lsn: int) -> tuple[int, list[Slice], bytes] | None:
        """Return the newest batches whose idempotency keys are not yet indexed on disk, or None.

        Only batches below log position ``below_lsn`` count. The result is their start position, the
        log bytes from there, and each batch's relative position, packed for ``find_key``.
        """

    def reader(
        self, topic: str, query: bytes, form: str, last_event_id: str | None, now_ns: int
    ) -> Reader:
        """Open a reader on a topic or pattern.

        ``query`` is a URL query such as ``from=latest&partition=0``. ``form`` is ``ndjson``,
        ``binary``, or ``ws-json`` or ``ws-binary`` for one unmasked WebSocket frame per message.
        ``last_event_id`` is a cursor to resume from. Raises InvalidRequest, NotFound or Expired.
        """

    def publish_json(
        self, topic: str, line: bytes, now_ns: int, address: str | None = None
    ) -> tuple[bytes, int]:
        """Publish one JSON message. Return a JSON receipt or error, and a commit sequence.

        The receipt is valid once that sequence is synced; 0 means immediately. The message counts
        against the rate limit of the client at ``address``. None stands for the node itself.
        """

    def publish_record(self, topic: str, batch: bytes, now_ns: int) -> tuple[bytes, int]:
        """Publish a one-record batch of the node's own. The result is as for ``publish_json``."""

    def awaits_key_lookup(self, topic: str, key: str, now_ns: int) -> bool:
        """Return whether a publish with an idempotency key must wait for a disk lookup."""

    def enable_key_checks(self) -> None:
        """Keep job ids beyond their window, and request key checks, which the caller must run."""

    def begin_key_checks(self) -> list[tuple[int, tuple[int, int], int, bytes]]:
        """Take the requested checks: a round, a partition, its last layout change and key hashes."""

    def finish_key_check(
        self,
        check: tuple[int, tuple[int, int], int, bytes],
        found: Sequence[tuple[int, int, int, int, bool]] | None,
        is_drained: bool,
        now_ns: int,
    ) -> None:
        """Make the result of a check available to publishes. None means that it failed."""

    def find_keys(
        self, partition: tuple[int, int], changed_ns: int, keys: bytes, now_ns: int
    ) -> tuple[list[tuple[tuple[int, int, int, int, bool], bool]], bool] | None:
        """Serve a check as the leader, or return None until a disk lookup ends. Raises Unavailable.

        Returns each match with whether it may be a job, and whether the partition is drained.
        """

    def partitions_with_job_ids(self, count_max: int) -> list[tuple[int, int]]:
        """Return the next partitions, in turn, whose settled offsets the engine needs."""

    def set_settled_offset(
        self, partition: tuple[int, int], offset: int | None, now_ns: int
    ) -> None:
        """Let the engine forget the job ids below ``offset``. None means no subscription."""

    def take_partitioner_mismatches(self) -> list[tuple[str, str, int, int]]:
        """Take the topic, partitioner, chosen and expected partition of misplaced Kafka keys."""

    def has_key_lookups(self) -> bool:
        """Return whether a lookup or check of idempotency keys is requested or in progress."""

    def publish_records(
        self, topic: str, batch: bytes, now_ns: int
    ) -> tuple[list[tuple[str, str, bool, list[int]]], int]:
        """Publish the node's own records, and deduplicate each by its idempotency key.

        Returns the (code, detail, is retryable, record indexes) of each error, and the mark at
        which the other records are durable. Raises if the batch or the topic is unusable.
        """

    def parse_transaction(
        self, body: bytes
    ) -> list[tuple[str, int | None, bytes | None, int, bytes, int]]:
        """Validate the body of ``POST /v1/transactions``. Raises InvalidRequest or TooLarge.

        Returns each message's topic, partition, key, content hash, JSON text and full hash.
        """

    def check_transaction_messages(
        self, topic: str, messages: Sequence[tuple[int, bytes]], now_ns: int
    ) -> None:
        """Raise if the node accepts no publishes, or the topic would reject an (index, JSON text)."""

    @property
    def is_throttling(self) -> bool:
        """Whether publishes are throttled because the disk is filling."""

    def throttle_transaction(
        self, ticket: tuple[int, int] | None, size: int, now_ns: int
    ) -> tuple[tuple[int, int] | None, int]:
        """Queue an append at the throttle. Return a ticket and a delay in ns, 0 once admitted.

        After the delay, call it again with the ticket.
        """

    def admit_transaction(self, topic: str, address: str, now_ns: int) -> None:
        """Raise RateLimited if the topic or the client is above its publish rate."""

    def append_transaction_batch(
        self,
        topic: str,
        partition: int,
        messages: Sequence[tuple[int, bytes | str]],
        producer: tuple[int, int, int],
        guard: tuple[int, int, int] | None,
        address: str,
        now_ns: int,
    ) -> tuple[bytes, int]:
        """Append messages as one transactional batch. Return the first one's JSON receipt and a mark.

        ``producer`` is (id, epoch, sequence). The rate limits are charged but not checked.
        """

    def memory_times(self) -> tuple[int, int] | None:
        """Return the append times of the oldest and newest batch in memory, or None if empty."""

    def topic_traffic(self, now_ns: int) -> list[tuple[str | None, int, int]]:
        """Return the messages and bytes published per topic. None stands for all other topics."""

    def publish_latency(self) -> tuple[list[int], int]:
        """Return the log2 bucket counts and the sum of publish durations, in nanoseconds."""

    def complete_publishes(self, count: int, started_ns: int, now_ns: int) -> None:
        """Record the latency of ``publish_json`` calls that had to wait for a commit."""

    def stats(self) -> Stats:
        """Return the engine's counters, gauges and histograms."""
