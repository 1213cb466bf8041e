"""Define all metrics and populate them from engine statistics and a system sample.

Each name appears once, in a fixed order. Engine counters and gauges that are missing from these
tables are still exported, with help text derived from their names.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from msgspec import Struct

Kind = Literal["counter", "gauge", "histogram", "info"]

STAGES: Final = ("receive", "tick", "deliver", "commit", "publish")
"""Stages that have a latency histogram.

``receive`` is one socket read (parse, append, respond), ``tick`` the end of a tick (seal batches,
wake readers), ``deliver`` one round of writes to a reader, and ``commit`` one disk commit.
``publish`` is one request on its leader, including the wait for fsync and replication.
"""


class SystemSample(Struct, frozen=True, kw_only=True):
    """A sample of system and process resource usage.

    Percentages are 0–100, ratios 0–1, and trends −1, 0 or 1. ``allocated_bytes`` is virtual memory
    and ``resident_bytes`` is RSS. Network bytes cover the whole host; traffic bytes cover only this
    node's client and peer connections.
    """

    cpu_percent: float
    memory_ratio: float
    disk_percent: float
    network_bytes_per_s: float
    traffic_bytes_per_s: float
    message_rate: float
    cpu_trend: int
    memory_trend: int
    gc_cpu_fraction: float
    tasks_count: int
    heap_objects: int
    allocated_bytes: int
    resident_bytes: int
    open_files: int
    cpu_seconds: float
    process_cpu_percent: float = 0.0
    """The CPU use of this process alone. 100 is one core, so it can be higher."""
    utilization_percent: float = 0.0
    """How busy the node is: the highest use of its event loop thread, CPU quota or allowed CPUs."""
    loop_busy_percent: float = 0.0
    """The time for which the event loop thread ran or waited for a CPU."""


class Metric(Struct, frozen=True):
    """A metric definition. ``name`` excludes type suffixes such as ``_total``."""

    name: str
    kind: Kind
    help: str
    unit: str = ""


@dataclass(frozen=True, slots=True)
class Sample:
    """A labeled value. ``suffix`` is appended to the family name."""

    suffix: str
    labels: tuple[tuple[str, str], ...]
    value: float | int


class Family(Struct, frozen=True):
    """A metric and its current samples."""

    metric: Metric
    samples: tuple[Sample, ...]


COUNTERS: Final[Mapping[str, tuple[str, str]]] = {
    "messages_received": ("messages appended to the log", ""),
    "messages_delivered": ("messages written to readers", ""),
    "message_bytes": ("payload bytes appended to the log", "bytes"),
    "batches": ("batches appended to the log", ""),
    "duplicates": ("duplicate publishes that returned the original receipt", ""),
    "dedup_lookups": ("idempotency keys that were looked up on disk", ""),
    "dedup_false_positives": ("disk lookups of idempotency keys that found nothing", ""),
    "partitioner_mismatches": (
        "sampled Kafka batches with a key that HTTP publishes put in another partition",
        "",
    ),
    "dedup_rejections": (
        "publishes rejected because their topic has too many keys or producers",
        "",
    ),
    "evicted_messages": ("messages evicted to free memory", ""),
    "retired_messages": ("messages dropped by retention", ""),
    "bytes_in": ("bytes received on fast-path connections", ""),
    "bytes_out": ("bytes sent in responses and streams", ""),
    "publish_requests": ("publish requests handled on the native fast path", ""),
    "fetch_requests": ("read requests handled on the native fast path", ""),
    "cold_requests": ("requests passed to Python handlers", ""),
    "refused_requests": ("requests rejected with an error response", ""),
    "limited_publishes": ("publishes rejected by a rate limit or a full response buffer", ""),
    "forwarded_requests": ("requests forwarded to a slot leader on another node", ""),
    "forwarded_publishes": ("publish requests forwarded to another node", ""),
    "misrouted_requests": ("forwarded requests received for slots this node does not lead", ""),
    "slots_in_doubt": ("slots whose new leader may be missing quorum-acknowledged writes", ""),
    "malformed_requests": ("malformed HTTP requests that closed the connection", ""),
    "history_evicted_records": ("job history records evicted to keep within their disk share", ""),
    "dropped_replies": ("replies dropped because too many were waiting to be stored", ""),
    "retention_checks": ("partitions checked against their retention limits", ""),
    "topic_names_scanned": ("topic names examined by lookups of a pattern or prefix", ""),
    "route_cache_hits": ("route cache hits", ""),
    "route_cache_misses": ("route cache misses", ""),
    "subscription_filtered_messages": ("messages that a subscription's filter rejected", ""),
    "subscription_dropped_messages": ("messages dropped in favor of newer ones", ""),
    "subscription_history_dropped": ("history records that their topic did not accept in time", ""),
    "subscription_blocked_pulls": ("pulls blocked by a subscription limit", ""),
    "subscription_disconnects": ("consumers disconnected because they stalled", ""),
    "subscription_deliveries": ("messages delivered to consumers, including redeliveries", ""),
    "subscription_acks": ("messages acknowledged", ""),
    "subscription_nacks": ("messages negatively acknowledged", ""),
    "subscription_expired_leases": ("leases that expired without an ack or nack", ""),
    "subscription_dead_letters": ("messages dead-lettered by subscriptions", ""),
    "subscription_lost_messages": (
        "in-flight or pending messages lost to retention or corruption",
        "",
    ),
    "transactions_committed": ("transactions that this node committed as coordinator", ""),
    "transactions_aborted": ("transactions that this node aborted, including timeouts", ""),
    "transactions_timed_out": ("transactions that this node aborted at their timeout", ""),
    "disk_commits": ("disk tier commits, one fsync each", ""),
    "disk_commit_bytes": ("log bytes made durable", "bytes"),
    "disk_full": ("commits that failed because the disk was full", ""),
    "disk_behind": ("publishes rejected because the disk write backlog was too large", ""),
    "disk_without_room": ("publishes rejected because the disk was full", ""),
    "disk_windows_dropped": ("log windows deleted", ""),
    "disk_windows_cleaned": ("log windows compacted to reclaim space from expired data", ""),
    "disk_rewritten_bytes": (
        "bytes that cleaning and compaction kept in the windows they rewrote",
        "",
    ),
    "disk_scrubbed_bytes": ("log bytes verified in the background", "bytes"),
    "disk_damaged_ranges": ("corrupt log ranges detected on disk", ""),
    "disk_indexes_rebuilt": ("index blocks rebuilt from the log", ""),
    "disk_borrowed_bytes": ("locally pruned log bytes fetched from other nodes", "bytes"),
    "cloud_windows_moved": ("log windows moved to the cloud tier", ""),
    "cloud_uploaded_bytes": ("bytes uploaded to the object store", "bytes"),
    "cloud_throttled_milliseconds": (
        "time for which publishers were paused because the disk was filling faster than uploads",
        "",
    ),
    "cloud_reads": ("pages read from the cloud", ""),
    "cloud_requests": ("read requests sent to the object store", ""),
    "cloud_fetched_bytes": ("bytes downloaded from the object store for reads", "bytes"),
    "cloud_kept_reads": ("cloud reads served entirely from cache", ""),
    "cloud_failed_reads": ("cloud reads that failed with an object store error", ""),
    "push_delivered": ("pushed messages accepted by the endpoint", ""),
    "push_failed": ("pushed messages that failed", ""),
    "push_deferred": ("pushed messages deferred by the endpoint without processing", ""),
    "cloud_damaged_ranges": ("corrupt ranges detected by cloud reads", ""),
}
"""Counters of the engine: name → (help, unit)."""

GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "topics": ("topics", ""),
    "messages": ("messages stored", ""),
    "memory_bytes": ("bytes used by the memory tier", "bytes"),
    "memory_bytes_max": ("size limit of the memory tier in bytes", ""),
    "log_bytes": ("message bytes stored in memory", "bytes"),
    "head_lsn": ("end position of the log", ""),
    "memory_tail": ("position of the oldest byte in memory", ""),
    "connections": ("open client connections", ""),
    "buffered_bytes": ("bytes buffered for partially received requests", "bytes"),
    "history_bytes": ("bytes of job history records in memory and on disk", "bytes"),
    "history_pending_bytes": ("bytes of job history records that wait for their topic", "bytes"),
    "subscriptions": ("subscriptions", ""),
    "subscription_backlog": ("unacknowledged messages across all subscriptions", ""),
    "subscription_in_flight": ("messages leased to consumers and awaiting an ack", ""),
    "subscriptions_near_loss": ("lagging subscriptions at risk of losing messages", ""),
    "job_batches_open": ("job batches of this node that have not ended", ""),
    "job_batches_held": ("job batches of this node that a dead or lost member holds", ""),
    "transactions_open": ("transactions in progress that this node coordinates", ""),
    "transaction_oldest_age_seconds": (
        "age of the oldest transaction in progress that this node coordinates",
        "seconds",
    ),
    "transaction_keys": ("idempotency keys of HTTP transactions that this node remembers", ""),
    "transaction_receipt_bytes": ("bytes of HTTP transaction receipts on this node", "bytes"),
    "transaction_keys_used_percent": (
        "the largest share of its limit on transaction keys or receipts that a credential uses",
        "",
    ),
    "moved_messages": ("messages stored only on disk", ""),
    "cold_messages": ("messages stored only in the cloud tier", ""),
    "unsynced_messages": ("messages not on disk yet", ""),
    "unsynced_bytes": ("bytes of the log not on disk yet", "bytes"),
    "disk_windows": ("sealed windows of the log", ""),
    "disk_used_bytes": ("bytes of pages in use on disk", "bytes"),
    "disk_shed_bytes": ("log bytes pruned locally and retained by other nodes", "bytes"),
    "disk_lacking_slots": ("assigned slots whose local history is incomplete", ""),
    "disk_bytes_max": ("size limit of the disk tier in bytes", ""),
    "disk_time_to_full_seconds": (
        "estimated time until the disk tier rejects publishes; absent if that is not expected",
        "seconds",
    ),
    "saturation_percent": ("load as a share of the estimated most that the CPU can serve", ""),
    "disk_refuses": ("1 if publishes are being rejected for lack of disk space", ""),
    "disk_oldest_reader_seconds": ("age of the oldest active disk read", "seconds"),
    "cloud_degraded": ("1 if the last cloud tier operation failed", ""),
    "cloud_segments": ("segments in the cloud", ""),
    "cloud_stored_bytes": ("bytes of segments in the cloud", "bytes"),
    "cloud_waiting_windows": ("sealed log windows awaiting upload", ""),
    "cloud_publish_rate_limit_bytes": (
        "log bytes per second allowed while the disk is filling, or 0 for no limit",
        "bytes",
    ),
    "cloud_lag_seconds": ("age of the oldest sealed log window awaiting upload", "seconds"),
    "cloud_overdue_seconds": ("time by which the oldest pending upload is late", "seconds"),
    "cluster_members": ("members of the cluster", ""),
    "cluster_feature_level": ("the lowest feature level that a member announces", ""),
    "supported_feature_level": ("the highest feature level of this node's software", ""),
    "cluster_unavailable_members": ("members that are down or do not respond to this node", ""),
    "cluster_has_quorum": ("1 if this node is connected to a quorum", ""),
    "under_replicated_slots": ("slots of the cluster that lack an in-sync replica", ""),
    "auth_files_differ": ("1 if the members have different auth files or JWT settings", ""),
    "expiring_credentials": ("users whose credential expires within 7 days", ""),
    "failing_schedules": ("schedules of this node that cannot publish", ""),
    "users_unavailable": ("1 while this node lacks a current copy of the cluster's users", ""),
    "leaderless_slots": ("slots of the cluster without a leader that this node can reach", ""),
    "held_answers_bytes": ("bytes of responses waiting for a commit", "bytes"),
    "unsent_bytes": ("bytes of large responses not yet sent to clients", "bytes"),
    "dedup_keys": ("idempotency keys tracked for deduplication", ""),
    "dedup_job_ids": ("idempotency keys on disk that are kept for unsettled jobs", ""),
    "dedup_excess_producers": ("producer ids tracked beyond 4,096 per partition", ""),
    "dedup_memory_bytes": ("bytes of memory used for idempotency keys", "bytes"),
    "dedup_capacity_used_percent": (
        "percentage in use of the memory or log space for idempotency keys; 429s begin at 88",
        "",
    ),
    "route_cache_size": ("entries of the route cache", ""),
    "route_cache_capacity": ("capacity of the route cache", ""),
    "push_endpoints": ("push subscriptions", ""),
    "push_endpoints_throttled": ("push subscriptions at a limit on connections or bytes", ""),
    "push_requests_in_flight": ("webhook requests waiting for a response", ""),
    "push_circuits_open": ("push subscriptions with an open circuit breaker", ""),
    "clock_suspect": ("1 if node time does not follow the wall clock; doctor says why", ""),
}
"""Gauges of the engine and the ports: name → (help, unit)."""

_SYSTEM: Final[tuple[tuple[str, str, str, str], ...]] = (
    # field of SystemSample, metric name, unit, help
    ("cpu_percent", "system_cpu_percent", "percent", "CPU usage of the cgroup quota or host"),
    (
        "utilization_percent",
        "utilization_percent",
        "percent",
        "CPU usage of the event loop thread or of the CPU quota, whichever is higher",
    ),
    (
        "memory_ratio",
        "system_memory_ratio",
        "ratio",
        "memory usage of the cgroup limit or host",
    ),
    ("disk_percent", "system_disk_percent", "percent", "space used on the data volume"),
    ("network_bytes_per_s", "system_network_bytes_per_second", "", "network bytes per second"),
    (
        "traffic_bytes_per_s",
        "traffic_bytes_per_second",
        "",
        "client and peer traffic in bytes per second",
    ),
    ("message_rate", "message_rate", "", "messages received per second"),
    ("gc_cpu_fraction", "process_gc_ratio", "ratio", "fraction of time in garbage collection"),
    ("tasks_count", "process_tasks", "", "event loop tasks and threads"),
    ("heap_objects", "process_heap_objects", "", "memory blocks allocated by Python"),
    ("resident_bytes", "process_resident_memory_bytes", "bytes", "resident memory"),
    ("allocated_bytes", "process_virtual_memory_bytes", "bytes", "mapped memory"),
    ("open_files", "process_open_fds", "", "open file descriptors"),
)

_TIMES_TO_LOSS: Final = Metric(
    "sprawl_subscription_time_to_loss_seconds",
    "gauge",
    "estimated time until an at-risk subscription loses messages",
    "seconds",
)

_CLIENT_AUTHENTICATION: Final = Metric(
    "sprawl_client_authentication_enabled", "gauge", "1 if clients must authenticate"
)

_ADJUSTMENTS: Final = Metric(
    "sprawl_threshold_adjustments", "counter", "threshold adjustments made"
)
_THRESHOLDS: Final = Metric("sprawl_threshold_values", "gauge", "values of the scaling thresholds")
_RECOMMENDATIONS: Final = Metric(
    "sprawl_scaling_recommendations", "counter", "scaling recommendations issued"
)
_OSCILLATIONS: Final = Metric(
    "sprawl_scaling_oscillations", "counter", "repeated recommendation withdrawals"
)
_ADVICE: Final = Metric(
    "sprawl_scaling_advice", "gauge", "1 to scale a resource up, -1 to scale down, 0 for no change"
)


class ScalingStats(Struct, frozen=True, kw_only=True):
    """Scaling counters, effective thresholds, and the advice (-1, 0 or 1) for each resource."""

    adjustment_count: int
    recommendation_count: int
    oscillation_count: int
    thresholds: Mapping[str, float]
    advice: Mapping[str, int]


class Histogram(Struct, frozen=True):
    """A log2 latency histogram; bucket *i* counts durations below ``2**i`` nanoseconds.

    ``sum_ns`` is None if the source does not track the sum.
    """

    counts: tuple[int, ...]
    sum_ns: int | None = None

    @property
    def count(self) -> int:
        """The total number of observations."""
        return sum(self.counts)

    def quantile_ns(self, quantile: float) -> float:
        """Estimate a quantile, or return 0 if the histogram is empty.

        Interpolation within a bucket is linear, so the error is at most the bucket width.
        """
        total = self.count
        if total == 0:
            return 0.0
        wanted, seen = quantile * total, 0
        for index, count in enumerate(self.counts):
            if count and seen + count >= wanted:
                low = 0 if index == 0 else 1 << (index - 1)
                return low + ((1 << index) - low) * max(0.0, wanted - seen) / count
            seen += count
        raise AssertionError("the counts sum to less than their total")

    def mean_ns(self) -> float:
        """Return the mean duration, estimated from bucket midpoints if the sum is unknown."""
        total = self.count
        if total == 0:
            return 0.0
        if self.sum_ns is not None:
            return self.sum_ns / total
        return sum(0.75 * (1 << i) * n for i, n in enumerate(self.counts) if i) / total

    def max_ns(self) -> int:
        """Return the upper bound of the highest non-empty bucket."""
        return next((1 << i for i in range(len(self.counts) - 1, 0, -1) if self.counts[i]), 0)


def histogram(stats: Mapping[str, object], stage: str) -> Histogram:
    """Return the histogram for ``stage``, which is empty before the first observation."""
    counts = _section(stats, "histograms").get(stage, ())
    assert isinstance(counts, Sequence)
    total = _section(stats, "sums_ns").get(stage)
    assert total is None or isinstance(total, int)
    return Histogram(tuple(counts), total)


def counter(stats: Mapping[str, object], name: str) -> int:
    """Return an engine counter, or 0 if it is absent."""
    value = _section(stats, "counters").get(name, 0)
    assert isinstance(value, int)
    return value


def gauge(stats: Mapping[str, object], name: str) -> int:
    """Return an engine gauge, or 0 if it is absent."""
    value = _section(stats, "gauges").get(name, 0)
    assert isinstance(value, int)
    return value


def families(
    stats: Mapping[str, object],
    sample: SystemSample,
    node: Mapping[str, str],
    uptime_s: float,
    scaling: ScalingStats | None = None,
    times_to_loss_s: Mapping[str, float] | None = None,
    *,
    authenticates: bool = False,
) -> Iterator[Family]:
    """Yield all metric families in exposition order.

    ``node`` holds the labels of the node's info metric. ``scaling`` is None if the predictor is
    disabled. ``times_to_loss_s`` maps the name of each at-risk subscription to the estimated time
    until it loses messages.
    """
    labels = tuple(node.items())
    yield Family(Metric("sprawl_node", "info", "node identity"), (Sample("_info", labels, 1),))
    yield _single_sample_family(
        Metric("sprawl_uptime_seconds", "gauge", "time since start", "seconds"), uptime_s
    )
    yield _single_sample_family(_CLIENT_AUTHENTICATION, int(authenticates))
    yield from _counters(_section(stats, "counters"))
    yield from _gauges(_section(stats, "gauges"))
    at_risk = (times_to_loss_s or {}).items()
    yield Family(
        _TIMES_TO_LOSS,
        tuple(Sample("", (("subscription", name),), left_s) for name, left_s in at_risk),
    )
    yield from _stage_histograms(stats)
    for field, name, unit, help_ in _SYSTEM:
        yield _single_sample_family(
            Metric(f"sprawl_{name}", "gauge", help_, unit), getattr(sample, field)
        )
    cpu = Metric("sprawl_process_cpu_seconds", "counter", "CPU time used", "seconds")
    yield Family(cpu, (Sample("_total", (), sample.cpu_seconds),))
    yield from _scaling(scaling)


def _scaling(scaling: ScalingStats | None) -> Iterator[Family]:
    if scaling is None:
        # Declare the metrics without samples, because zeros would look like measurements.
        for metric in (_ADJUSTMENTS, _THRESHOLDS, _RECOMMENDATIONS, _OSCILLATIONS, _ADVICE):
            yield Family(metric, ())
        return
    for metric, count in (
        (_ADJUSTMENTS, scaling.adjustment_count),
        (_RECOMMENDATIONS, scaling.recommendation_count),
        (_OSCILLATIONS, scaling.oscillation_count),
    ):
        yield Family(metric, (Sample("_total", (), count),))
    for metric, label, values in (
        (_THRESHOLDS, "threshold", scaling.thresholds),
        (_ADVICE, "resource", scaling.advice),
    ):
        samples = (Sample("", ((label, name),), value) for name, value in values.items())
        yield Family(metric, tuple(samples))


def _counters(values: Mapping[str, object]) -> Iterator[Family]:
    for name, value in _ordered_values(values, COUNTERS):
        help_, unit = COUNTERS.get(name, (name.replace("_", " "), ""))
        base = name.removesuffix("_total")
        yield Family(
            Metric(f"sprawl_{base}", "counter", help_, unit), (Sample("_total", (), value),)
        )


def _gauges(values: Mapping[str, object]) -> Iterator[Family]:
    for name, value in _ordered_values(values, GAUGES):
        help_, unit = GAUGES.get(name, (name.replace("_", " "), ""))
        yield _single_sample_family(Metric(f"sprawl_{name}", "gauge", help_, unit), value)


def _stage_histograms(stats: Mapping[str, object]) -> Iterator[Family]:
    for stage in STAGES:
        if stage not in _section(stats, "histograms"):
            continue
        latencies = histogram(stats, stage)
        metric = Metric(
            f"sprawl_{stage}_seconds", "histogram", f"duration of one {stage}", "seconds"
        )
        yield Family(metric, tuple(_buckets(latencies)))


def _buckets(latencies: Histogram) -> Iterator[Sample]:
    seen = 0
    # The last bucket is unbounded and is reported as +Inf.
    for index, count in enumerate(latencies.counts[:-1]):
        seen += count
        if 10 <= index <= 34:
            # Export 1 µs to 17 s. Durations are integers, so 2**index - 1 is the inclusive bound.
            yield Sample("_bucket", (("le", repr((2**index - 1) / 1e9)),), seen)
    yield Sample("_bucket", (("le", "+Inf"),), latencies.count)
    if latencies.sum_ns is not None:
        # OpenMetrics requires _count and _sum to appear together.
        yield Sample("_count", (), latencies.count)
        yield Sample("_sum", (), latencies.sum_ns / 1e9)


def _single_sample_family(metric: Metric, value: float) -> Family:
    return Family(metric, (Sample("", (), value),))


def _ordered_values(
    values: Mapping[str, object], described: Mapping[str, object]
) -> Iterator[tuple[str, int]]:
    for name in (*described, *sorted(values.keys() - described.keys())):
        if (value := values.get(name)) is not None:
            assert isinstance(value, int), name
            yield name, value


def _section(stats: Mapping[str, object], name: str) -> Mapping[str, object]:
    section = stats.get(name, {})
    assert isinstance(section, Mapping)
    return section
