"""The metrics with a label, such as ``topic``, ``subscription``, ``limit`` or ``name``."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from sprawl._native import JOB_BOUNDS_MS
from sprawl.background.supervisor import Supervisor
from sprawl.metrics.registry import Family, Metric, Sample

OTHER: Final = "(other)"
"""The label of all topics, subscriptions or tasks beyond the limit. It is not a valid name."""

_JOB_BOUND_LABELS: Final = (*(repr(bound_ms / 1000) for bound_ms in JOB_BOUNDS_MS), "+Inf")
_OUTCOME_LABELS: Final = ("acknowledged", "failed", "expired", "dead", "cancelled")

type _Labels = tuple[tuple[str, str], ...]


class Durations(NamedTuple):
    """A histogram with a count for each of ``JOB_BOUNDS_MS``, and one for longer durations."""

    counts: Sequence[int] = (0,) * len(_JOB_BOUND_LABELS)
    sum_ns: int = 0

    def plus(self, counts: Sequence[int], sum_ns: int) -> Durations:
        """Return the sum of this histogram and another."""
        return Durations(
            tuple(map(sum, zip(self.counts, counts, strict=True))), self.sum_ns + sum_ns
        )


class TaskValues(NamedTuple):
    """A task's count of each outcome, the durations of its attempts, and its last outcome's time."""

    outcomes: Sequence[int] = (0,) * len(_OUTCOME_LABELS)
    durations: Durations = Durations()
    active_ns: int = 0


class SubscriptionValues(NamedTuple):
    """The values of one subscription's metrics, in the order of their definitions."""

    backlog: int
    in_flight: int
    oldest_age_s: float
    delivered: int
    acked: int
    redelivered: int
    dead_lettered: int
    dead_letter_depth: int
    due: int
    withheld: int
    failed: int
    stalled_s: float
    waits: Durations
    durations: Durations
    tasks: Mapping[str, TaskValues] = {}


class GroupValues(NamedTuple):
    """The values of one consumer group's metrics, in the order of their definitions."""

    lag: int
    members: int
    lag_s: float
    stuck: int


class MirrorValues(NamedTuple):
    """The values of one mirror topic's metrics, in the order of their definitions."""

    failed_partitions: int
    stalled_partitions: int
    lag: int
    contact_age_s: float


_MIRROR_METRICS: Final = (
    Metric("sprawl_mirror_failed_partitions", "gauge", "partitions with a copy error, by topic"),
    Metric(
        "sprawl_mirror_stalled_partitions",
        "gauge",
        "partitions whose copier has stopped or cannot reach the source, by topic",
    ),
    Metric(
        "sprawl_mirror_lag_messages",
        "gauge",
        "offsets behind the source at the last report, by topic",
    ),
    Metric(
        "sprawl_mirror_contact_age_seconds",
        "gauge",
        "longest time since a reported partition's source responded, by topic",
        "seconds",
    ),
)
_GROUP_METRICS: Final = (
    Metric(
        "sprawl_group_lag_messages", "gauge", "offsets after the last commit, by consumer group"
    ),
    Metric("sprawl_group_members", "gauge", "members, by consumer group"),
    Metric(
        "sprawl_group_lag_seconds",
        "gauge",
        "age of the oldest message after the last commit, by consumer group",
        "seconds",
    ),
    Metric("sprawl_group_stuck", "gauge", "1 while the diagnosis is a warning, by consumer group"),
)
_TOPIC_METRICS: Final = (
    Metric("sprawl_topic_published_messages", "counter", "messages appended as leader, by topic"),
    Metric(
        "sprawl_topic_published_bytes",
        "counter",
        "payload or binary batch bytes appended as leader, by topic",
        "bytes",
    ),
)
_SUBSCRIPTION_METRICS: Final = (
    Metric(
        "sprawl_subscription_backlog_messages",
        "gauge",
        "unacknowledged messages, including delayed ones, by subscription",
    ),
    Metric("sprawl_subscription_in_flight_messages", "gauge", "leased messages, by subscription"),
    Metric(
        "sprawl_subscription_oldest_unacked_age_seconds",
        "gauge",
        "time since the oldest unacknowledged message was published or became due, by subscription",
        "seconds",
    ),
    Metric("sprawl_subscription_delivered_messages", "counter", "all deliveries, by subscription"),
    Metric("sprawl_subscription_acked_messages", "counter", "acknowledgements, by subscription"),
    Metric("sprawl_subscription_redelivered_messages", "counter", "redeliveries, by subscription"),
    Metric(
        "sprawl_subscription_dead_lettered_messages", "counter", "dead letters, by subscription"
    ),
    Metric(
        "sprawl_subscription_dead_letter_depth_messages",
        "gauge",
        "dead letters that are neither redriven nor purged, by subscription",
    ),
    Metric(
        "sprawl_subscription_due_messages",
        "gauge",
        "messages that are leased or that a worker could lease now, by subscription",
    ),
    Metric(
        "sprawl_subscription_withheld_messages",
        "gauge",
        "messages that wait for key order, a limit per key or a paused key, by subscription",
    ),
    Metric(
        "sprawl_subscription_failed_attempts",
        "counter",
        "attempts that ended with a nack, a term or a lease timeout, by subscription",
    ),
    Metric(
        "sprawl_subscription_stalled_seconds",
        "gauge",
        "time for which messages have been due and none was acknowledged, by subscription",
        "seconds",
    ),
)
_JOB_WAIT: Final = Metric(
    "sprawl_subscription_job_wait_seconds",
    "histogram",
    "time from a publish, or the end of its delay, to the first delivery, by subscription",
    "seconds",
)
_JOB_DURATION: Final = Metric(
    "sprawl_subscription_job_duration_seconds",
    "histogram",
    "time from a delivery to its ack, nack or term, by subscription",
    "seconds",
)
_TASK_OUTCOMES: Final = Metric(
    "sprawl_task_outcomes",
    "counter",
    "ended attempts (acknowledged, failed, expired) and jobs (dead, cancelled), "
    "by subscription, task and outcome",
)
_TASK_DURATION: Final = Metric(
    "sprawl_task_duration_seconds",
    "histogram",
    "time from a delivery to its ack, nack or term, by subscription and task",
    "seconds",
)
_REPLICATION_LAG: Final = Metric(
    "sprawl_replication_lag_entries",
    "gauge",
    "log entries of this leader that a connected follower has not synced, by follower",
)
_LIMIT_USAGE: Final = Metric(
    "sprawl_limit_usage_ratio", "gauge", "used fraction of a fixed limit, by limit", "ratio"
)
_CERTIFICATE_EXPIRY: Final = Metric(
    "sprawl_certificate_expiry_timestamp_seconds",
    "gauge",
    "Unix time at which a loaded TLS certificate expires, by certificate (server, peer, or the "
    "first of their CAs as server_ca and peer_ca)",
    "seconds",
)
_LAST_BACKUP: Final = Metric(
    "sprawl_last_backup_timestamp_seconds",
    "gauge",
    "Unix time of the recovery point of the last intact backup through this node, or 0",
    "seconds",
)
_QUOTA_METRICS: Final = (
    Metric("sprawl_quota_used_partitions", "gauge", "partitions under a quota, by user"),
    Metric("sprawl_quota_used_bytes", "gauge", "stored bytes under a quota, by user", "bytes"),
    Metric("sprawl_quota_limit_partitions", "gauge", "partition quota or 0, by user"),
    Metric("sprawl_quota_limit_bytes", "gauge", "storage quota or 0, by user", "bytes"),
)
_TASK_METRICS: Final = (
    Metric("sprawl_background_job_runs", "counter", "steps started, by task name"),
    Metric("sprawl_background_job_failures", "counter", "failed steps, by task name"),
    Metric(
        "sprawl_background_job_failing", "gauge", "1 during a job_failing problem, by task name"
    ),
    Metric(
        "sprawl_background_job_cpu_seconds",
        "counter",
        "CPU time on the event loop and in the disk read pool, by task name",
        "seconds",
    ),
)


def quota_families(rows: Mapping[str, Sequence[int]]) -> Iterator[Family]:
    """Yield the families of the topic quotas. A row has a user's usage, then its limits."""
    return _families(_QUOTA_METRICS, "user", rows)


def task_families(supervisor: Supervisor) -> Iterator[Family]:
    """Yield the families of the background tasks that have started."""
    failing = {task.name for task in supervisor.failing_tasks()}
    rows = {
        name: (one.runs, one.failures, int(name in failing), round(one.cpu_s, 6))
        for name, one in supervisor.stats.items()
    }
    # Prometheus uses the label "job" for the scrape target.
    return _families(_TASK_METRICS, "name", rows)


def backup_family(last_backup_s: int) -> Family:
    """Return the family with the time of the last backup."""
    return Family(_LAST_BACKUP, (Sample("", (), last_backup_s),))


def mirror_families(mirrors: Mapping[str, MirrorValues]) -> Iterator[Family]:
    """Yield the families of the mirror topics."""
    return _families(_MIRROR_METRICS, "topic", mirrors)


def labeled_families(
    topics: Mapping[str, tuple[int, int]],
    subscriptions: Mapping[str, SubscriptionValues],
    groups: Mapping[str, GroupValues],
    follower_lags: Mapping[str, int],
    limit_ratios: Mapping[str, float],
    certificate_expiries_s: Mapping[str, int],
) -> Iterator[Family]:
    """Yield the labeled families. ``topics`` maps a name to its message and byte counts."""
    yield from _families(_TOPIC_METRICS, "topic", topics)
    numbers = {name: row[:-3] for name, row in subscriptions.items()}
    yield from _families(_SUBSCRIPTION_METRICS, "subscription", numbers)
    labeled = [((("subscription", name),), row) for name, row in subscriptions.items()]
    yield _histogram_family(_JOB_WAIT, ((labels, row.waits) for labels, row in labeled))
    yield _histogram_family(_JOB_DURATION, ((labels, row.durations) for labels, row in labeled))
    tasks = [
        ((*labels, ("task", name)), one)
        for labels, row in labeled
        for name, one in row.tasks.items()
    ]
    outcomes = (
        Sample("_total", (*labels, ("outcome", outcome)), count)
        for labels, one in tasks
        for outcome, count in zip(_OUTCOME_LABELS, one.outcomes, strict=True)
    )
    yield Family(_TASK_OUTCOMES, tuple(outcomes))
    yield _histogram_family(_TASK_DURATION, ((labels, one.durations) for labels, one in tasks))
    yield from _families(_GROUP_METRICS, "group", groups)
    lags = {node_id: (entries,) for node_id, entries in follower_lags.items()}
    yield from _families((_REPLICATION_LAG,), "follower", lags)
    ratios = {name: (ratio,) for name, ratio in limit_ratios.items()}
    yield from _families((_LIMIT_USAGE,), "limit", ratios)
    expiries = {use: (time_s,) for use, time_s in certificate_expiries_s.items()}
    yield from _families((_CERTIFICATE_EXPIRY,), "certificate", expiries)


def _histogram_family(metric: Metric, rows: Iterable[tuple[_Labels, Durations]]) -> Family:
    """Return a family of histograms. Empty ones are left out, because each has many series."""
    samples: list[Sample] = []
    for labels, (counts, sum_ns) in rows:
        if total := sum(counts):
            buckets = zip(_JOB_BOUND_LABELS, accumulate(counts), strict=True)
            samples += (
                Sample("_bucket", (*labels, ("le", bound)), seen) for bound, seen in buckets
            )
            samples += Sample("_count", labels, total), Sample("_sum", labels, sum_ns / 1e9)
    return Family(metric, tuple(samples))


def _families(
    metrics: Sequence[Metric], label: str, rows: Mapping[str, Sequence[float]]
) -> Iterator[Family]:
    labeled = [(((label, name),), values) for name, values in rows.items()]
    for column, metric in enumerate(metrics):
        suffix = "_total" if metric.kind == "counter" else ""
        yield Family(metric, tuple(Sample(suffix, labels, row[column]) for labels, row in labeled))
