"""Decide why a subscription makes no progress or loses messages. Does no I/O and reads no clock.

A condition that healthy queues also pass through is ``info`` until it has lasted for
``DIAGNOSIS_STALL_S``. The first warning in ``_RULES`` is the diagnosis, or else the first ``info``.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from sprawl.broker.diagnosis.findings import finding, format_duration, format_messages
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.limits import DIAGNOSIS_RECENT_S, DIAGNOSIS_STALL_S, PUSH_FAILURES_MAX
from sprawl.system.clock import SECOND_NS

# A worker that polls has no request open for a moment.
_POLL_GAP_S: Final = 5
# Consecutive failures from which a handler counts as broken, and one message as unlikely to recover.
_FAILURES_MIN: Final = 20
_ATTEMPTS_MIN: Final = 4
# Rejections without a match from which a filter is more likely wrong than selective.
_REJECTIONS_MIN: Final = 10
# A handler may take this many times as long as the slowest one that has succeeded.
_SLOW_HANDLER_FACTOR: Final = 3
# Long leases from which handlers count as hung, however many prefetched messages are also leased.
_LONG_LEASES_MIN: Final = 4
# The age from which a long lease is a warning although it holds up nothing.
_HUNG_S: Final = 900
_ERROR_LENGTH_MAX: Final = 120
# More than the delay with which a worker returns an unknown task.
_RETURN_GAP_S: Final = 10
# A publisher chooses a task's name, so any other name stays out of a command that may be pasted.
_PLAIN_NAME: Final = re.compile(r"\w[\w.:-]*", re.ASCII)


class UnusedTopic(NamedTuple):
    """A subscribed topic or pattern that has never had a message, and its likely spelling."""

    name: str
    exists: bool = False
    suggestion: str | None = None
    is_restorable: bool = False


class SkippedTopic(NamedTuple):
    """A topic that retains messages from before the subscription was created from ``latest``.

    ``messages`` is None if it also has later ones. ``is_shared`` means that another subscription reads it.
    """

    name: str
    created_ns: int
    messages: int | None
    is_shared: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The state of a subscription at ``now_ns``.

    - ``requested_ns``: when a consumer last sent a request, or when the subscription was loaded.
    - ``worker_names``: the known workers by consumer id.
    - ``may_consume``: whether the caller may see worker names and handler errors.
    - ``may_see_retention``: whether the caller may see times that reveal a topic's retention.
    - ``transaction_topic``: a topic whose next messages are behind an open transaction.
    - ``short_retention_topic``: a topic whose retention age ends before a delayed message is due.
    """

    name: str
    config: SubscriptionConfig
    stats: SubscriptionStats
    health: DeliveryHealth
    now_ns: int
    requested_ns: int
    worker_names: Mapping[int, str] = field(default_factory=dict)
    may_consume: bool = True
    may_see_retention: bool = True
    is_paused: bool = False
    is_throttled: bool = False
    has_idle_consumer: bool = False
    webhook_failures: int = 0
    paused_keys: int = 0
    unused_topic: UnusedTopic | None = None
    skipped_topic: SkippedTopic | None = None
    transaction_topic: str | None = None
    short_retention_topic: str | None = None

    def seconds_since(self, at_ns: int) -> float:
        """Return the age of a time, which is negative for one in the future."""
        return (self.now_ns - at_ns) / SECOND_NS

    def is_recent(self, at_ns: int) -> bool:
        """Return True if an event is still worth reporting. 0 stands for never."""
        return at_ns > 0 and self.seconds_since(at_ns) < DIAGNOSIS_RECENT_S

    @property
    def overdue_s(self) -> float:
        """How long the oldest unsettled message has been due; negative if none is."""
        return self.seconds_since(self.health.due_ns)

    @property
    def has_consumer(self) -> bool:
        """Whether a consumer waits, holds a lease or has just sent a request."""
        if self.has_idle_consumer or self.stats.in_flight or self.config.push is not None:
            return True
        gap_s = min(_POLL_GAP_S, DIAGNOSIS_STALL_S)
        return bool(self.worker_names) and self.seconds_since(self.requested_ns) < gap_s


def diagnose(seen: Observation) -> Diagnosis | None:
    """Return the most important finding, or None for a healthy subscription."""
    findings = [found for rule in _RULES if (found := rule(seen)) is not None]
    first = next((one for one in findings if one.severity == "warning"), None)
    if first is None:
        return findings[0] if findings else None
    if seen.config.idle_expiry_s and not seen.has_consumer:
        # Such a subscription is meant to be abandoned.
        return replace(first, severity="info")
    loss = _messages_lost(seen) or _delay_exceeds_retention(seen) or _loss_imminent(seen)
    if loss is not None and loss != first:
        return replace(
            first, detail=f"{first.detail.removesuffix('.')}; {_uncapitalize(loss.detail)}"
        )
    return first


def long_lease_s(config: SubscriptionConfig, health: DeliveryHealth) -> float:
    """Return the age from which a lease is unusually long for a subscription."""
    usual_s = _SLOW_HANDLER_FACTOR * health.outcomes.longest_ack_wait_ns / SECOND_NS
    return max(DIAGNOSIS_STALL_S, config.lease_s, usual_s)


def _partition_unavailable(seen: Observation) -> Diagnosis | None:
    """Report ``partition_unavailable`` if a partition leader does not respond."""
    if seen.stats.is_whole:
        return None
    return finding(
        "partition_unavailable",
        "The leader of some partitions does not respond, so their messages are not delivered.",
        "Find the failed node with: sprawlctl doctor",
        warns=True,
    )


def _invalid_progress(seen: Observation) -> Diagnosis | None:
    """Report ``invalid_progress`` if the stored progress of a partition cannot be decoded."""
    if not seen.health.has_invalid_progress:
        return None
    return finding(
        "invalid_progress",
        "The stored progress of a partition is invalid, so that partition delivers nothing.",
        f"Choose a position to resume from with: sprawlctl subscription seek {seen.name} FROM",
        warns=True,
    )


def _paused(seen: Observation) -> Diagnosis | None:
    """Report ``paused`` if delivery is paused."""
    if not seen.is_paused:
        return None
    return finding(
        "paused",
        f"The subscription is paused with a backlog of {format_messages(seen.stats.backlog)}.",
        f"Resume it with: sprawlctl subscription resume {seen.name}",
        warns=seen.overdue_s >= DIAGNOSIS_STALL_S,
    )


def _webhook_failing(seen: Observation) -> Diagnosis | None:
    """Report ``webhook_failing`` if the webhook's circuit breaker has opened."""
    if seen.webhook_failures < PUSH_FAILURES_MAX or seen.overdue_s < 0:
        return None
    return finding(
        "webhook_failing",
        f"The last {seen.webhook_failures:,} requests to the webhook failed, "
        f"which holds up {format_messages(seen.stats.backlog)}.",
        "Repair the endpoint or correct its URL; delivery then resumes automatically.",
        warns=seen.overdue_s >= DIAGNOSIS_STALL_S,
    )


def _dead_letters_rejected(seen: Observation) -> Diagnosis | None:
    """Report ``dead_letters_rejected`` if dead letters cannot be stored."""
    if not (seen.stats.dead and (code := seen.health.outcomes.dead_letter_error)):
        return None
    return finding(
        "dead_letters_rejected",
        f"{format_messages(seen.stats.dead)} cannot be stored in the dead-letter topic ({code}).",
        "Correct that topic's settings, or choose another with: "
        f"sprawlctl subscription edit {seen.name} --dead-letter TOPIC",
        warns=seen.overdue_s >= DIAGNOSIS_STALL_S,
    )


def _no_worker(seen: Observation) -> Diagnosis | None:
    """Report ``no_worker`` if jobs wait, and nothing pulls them."""
    # A worker would get nothing while every message is delayed or blocked.
    if seen.has_consumer or seen.overdue_s < 0 or not seen.stats.states.waiting:
        return None
    stalled_s = min(seen.overdue_s, seen.seconds_since(seen.requested_ns))
    return finding(
        "no_worker",
        f"No worker has pulled for {format_duration(stalled_s)}, "
        f"with {format_messages(seen.stats.states.waiting)} waiting.",
        f"Start a worker for {seen.name}, or delete the subscription if it is unused.",
        warns=stalled_s >= DIAGNOSIS_STALL_S,
    )


def _unknown_task(seen: Observation) -> Diagnosis | None:
    """Report ``unknown_task`` if no worker knows the task of some jobs."""
    returned = seen.health.outcomes.unknown_tasks.items()
    tasks = {name: one for name, one in returned if one.is_current(seen.now_ns)}
    if not (tasks and seen.stats.backlog):
        return None
    # A worker that lacks a task returns it at once, so a lease that lasts is running it.
    returned_s = seen.seconds_since(max(one.last_ns for one in tasks.values()))
    if seen.stats.backlog <= seen.stats.in_flight and returned_s >= _RETURN_GAP_S:
        return None
    name, task = max(tasks.items(), key=lambda item: item[1].last_ns - item[1].first_ns)
    unknown_s = (task.last_ns - task.first_ns) / SECOND_NS
    subject = f"the task {name!r}" if seen.may_consume else "a task"
    others = f", and those of at least {len(tasks) - 1} more" if len(tasks) > 1 else ""
    return finding(
        "unknown_task",
        f"No worker knows {subject}. Workers have returned its jobs for "
        f"{format_duration(seen.seconds_since(task.first_ns))}{others}.",
        "Deploy workers that define it, or cancel its jobs. List them with: "
        f"sprawlctl subscription messages {seen.name} --task "
        f"{name if seen.may_consume and _PLAIN_NAME.fullmatch(name) else 'NAME'}",
        warns=unknown_s >= DIAGNOSIS_STALL_S,
    )


def _handler_stuck(seen: Observation) -> Diagnosis | None:
    """Report ``handler_stuck`` if handlers hang.

    Report ``long_running`` if a lease is older than ``lease_s`` or a minute.
    """
    states, outcomes = seen.stats.states, seen.health.outcomes
    leases = [(lease, holder) for holder, one in states.consumers.items() for lease in one.oldest]
    if not leases:
        return None
    blocked = {states.blocker.message_id: states.blocker.blocked_count} if states.blocker else {}
    lease, consumer = min(
        leases, key=lambda one: (one[0].leased_ns, one[0].message_id not in blocked)
    )
    # A restored lease has no start time, but it began before its partition was loaded.
    held_s = seen.seconds_since(lease.leased_ns or seen.health.loaded_ns)
    if held_s < min(seen.config.lease_s, DIAGNOSIS_STALL_S):
        return None
    limit_s = long_lease_s(seen.config, seen.health)
    is_stalled = seen.seconds_since(outcomes.acked_ns) >= limit_s
    behind = states.waiting + states.blocked if is_stalled else blocked.get(lease.message_id, 0)
    name = seen.worker_names.get(consumer) if seen.may_consume else None
    long_count = sum(
        seen.seconds_since(one.leased_ns or seen.health.loaded_ns) >= limit_s for one, _ in leases
    )
    are_many = long_count >= min(_LONG_LEASES_MIN, max(2, seen.stats.in_flight / 2))
    warns = held_s >= limit_s and (behind > 0 or are_many or held_s >= _HUNG_S)
    others = ""
    if long_count > 1:
        others = (
            f" {'At least ' if len(leases) < seen.stats.in_flight else ''}{long_count:,} of "
            f"{seen.stats.in_flight:,} leases are older than {format_duration(limit_s)}."
        )
    return finding(
        "handler_stuck" if warns else "long_running",
        f"{f'Worker {name}' if name else 'A worker'} has held message {lease.message_id} "
        f"for {format_duration(held_s)}{f', with {format_messages(behind)} behind it' if behind else ''}.{others}",
        "If its handler hangs, restart the worker and give the handler a timeout; "
        "if jobs take this long, raise lease_s.",
        warns=warns,
    )


def _retry_blocks_key(seen: Observation) -> Diagnosis | None:
    """Report ``retry_blocks_key`` if a failed job holds up the later ones with its key."""
    if (retry := seen.stats.states.blocker) is None or retry.state != "delayed":
        return None
    due_s = -seen.seconds_since(retry.until_ns)
    error = f" ({_shorten(retry.last_error)})" if retry.last_error and seen.may_consume else ""
    is_persistent = retry.attempts >= _ATTEMPTS_MIN and seen.overdue_s >= DIAGNOSIS_STALL_S
    return finding(
        "retry_blocks_key",
        f"Message {retry.message_id} blocks {format_messages(retry.blocked_count)} with the same key "
        f"until its attempt {retry.attempts + 1}, which is due in {format_duration(due_s)}{error}.",
        "Cancel the message, or fix the cause and retry it now with: "
        f"sprawlctl message promote {retry.message_id} --subscription {seen.name}",
        warns=due_s >= DIAGNOSIS_STALL_S or is_persistent,
    )


def _deliveries_failing(seen: Observation) -> Diagnosis | None:
    """Report ``leases_expiring`` if workers take jobs and never acknowledge them.

    Report ``deliveries_failing`` if at least 20 deliveries in a row have failed.
    """
    outcomes = seen.health.outcomes
    count = max(outcomes.nacks + outcomes.timeouts, outcomes.dead_letters)
    # Another leader's count is not reset by an ack, so the time of the last ack counts too.
    failing_s = (outcomes.failed_ns - max(outcomes.failing_since_ns, outcomes.acked_ns)) / SECOND_NS
    if failing_s < 0 or not (seen.is_recent(outcomes.failed_ns) or seen.stats.states.retrying):
        return None
    if outcomes.timeouts > max(outcomes.nacks, 1) and seen.stats.backlog:
        return finding(
            "leases_expiring",
            f"{outcomes.timeouts:,} leases have expired since a message was last acknowledged.",
            "Check whether the workers crash, hang or omit the ack; "
            "if jobs take this long, extend their leases or raise lease_s.",
            warns=failing_s >= DIAGNOSIS_STALL_S,
        )
    if count < _FAILURES_MIN:
        return None
    listing = "subscription messages {} --state delayed" if seen.stats.backlog else "dlq ls {}"
    return finding(
        "deliveries_failing",
        f"The last {count:,} deliveries have all failed.",
        f"Fix the handler; list its errors with: sprawlctl {listing.format(seen.name)}",
        # A burst of failures can be followed by a long backoff.
        warns=failing_s + seen.seconds_since(outcomes.failed_ns) >= DIAGNOSIS_STALL_S,
    )


def _messages_lost(seen: Observation) -> Diagnosis | None:
    """Report ``messages_lost`` if retention has removed unfinished jobs."""
    if not seen.is_recent(at_ns := seen.health.outcomes.lost_ns):
        return None
    return finding(
        "messages_lost",
        f"The subscription lost {format_messages(seen.stats.lost)} before an ack, "
        f"most recently {format_duration(seen.seconds_since(at_ns))} ago.",
        "If sprawlctl doctor reports data_lost, the stored data is unreadable. Otherwise add "
        "workers, raise the topic's retention or TTL, or set hold_retention.",
        warns=True,
    )


def _delay_exceeds_retention(seen: Observation) -> Diagnosis | None:
    """Report ``delay_exceeds_retention`` if the retention age ends before a retry is due."""
    if (topic := seen.short_retention_topic) is None:
        return None
    return finding(
        "delay_exceeds_retention",
        f"The retention age of topic {topic} removes delayed messages before they are due.",
        f"Set hold_retention, or raise it with: sprawlctl topic edit {topic} --retention-age AGE",
        warns=True,
    )


def _loss_imminent(seen: Observation) -> Diagnosis | None:
    """Report ``loss_imminent`` if a loss is predicted within 30 minutes."""
    if (loss := seen.health.imminent_loss) is None:
        return None
    left_s = -seen.seconds_since(loss.at_ns)
    when = f"in {format_duration(left_s)}" if seen.may_see_retention else "soon"
    return finding(
        "loss_imminent",
        f"The {loss.cause} limit starts to remove unacknowledged messages {when}.",
        "Add workers, give the node more memory, or enable its disk tier."
        if loss.cause == "memory"
        else "Add workers, raise the topic's retention or TTL, or set hold_retention.",
        warns=True,
    )


def _filter_rejects_all(seen: Observation) -> Diagnosis | None:
    """Report ``filter_rejects_all`` if no job has the filter's headers."""
    if not (count := seen.health.filter_rejections):
        return None
    conditions = ", ".join(map("=".join, seen.config.headers))
    return finding(
        "filter_rejects_all",
        f"The filter {conditions} has rejected {format_messages(count)} and matched none.",
        "Compare it with the headers that are published. To deliver the messages that are still "
        f"retained, correct it and run: sprawlctl subscription seek {seen.name} FROM",
        # A temporary subscription often waits for one reply among those for other clients.
        warns=count >= _REJECTIONS_MIN and not seen.config.idle_expiry_s,
    )


def _messages_dropped(seen: Observation) -> Diagnosis | None:
    """Report ``messages_dropped`` if ``drop_oldest`` took effect in the last 15 minutes."""
    if seen.config.on_full != "drop_oldest" or not seen.is_recent(seen.health.outcomes.dropped_ns):
        return None
    return finding(
        "messages_dropped",
        f"The drop_oldest policy has dropped {format_messages(seen.stats.dropped)}.",
        "If every message matters, set on_full to block.",
        warns=False,
    )


def _unused_topic(seen: Observation) -> Diagnosis | None:
    """Report ``topic_not_found`` if a topic does not exist yet.

    Report ``topic_deleted`` if a topic was deleted, and can still be restored.
    Report ``topic_misspelled`` if a topic has no messages, but one with a similar name has.
    """
    if (topic := seen.unused_topic) is None:
        return None
    edit = f"sprawlctl subscription edit {seen.name}"
    if topic.is_restorable:
        return finding(
            "topic_deleted",
            f"Topic {topic.name} was deleted, and a publish would give its name to a new topic.",
            f"To get its messages back, run: sprawlctl topic undelete {topic.name}",
            warns=False,
        )
    if topic.suggestion is None:
        return finding(
            "topic_not_found",
            f"No topic matches {topic.name} yet.",
            f"Publish to it, or correct the name with: {edit} TOPICS",
            warns=False,
        )
    state = "has never had a message" if topic.exists else "does not exist"
    topics = topic.suggestion if len(seen.config.topics) == 1 else "TOPICS"
    return finding(
        "topic_misspelled",
        f"Topic {topic.name} {state}, but the similar topic {topic.suggestion} has had messages.",
        f"Correct the name in the publisher, or here with: {edit} {topics} --from earliest",
        warns=True,
    )


def _messages_skipped(seen: Observation) -> Diagnosis | None:
    """Report ``messages_skipped`` if the subscription was created after its jobs."""
    if (topic := seen.skipped_topic) is None:
        return None
    is_unused = topic.messages is not None and not topic.is_shared
    if not (is_unused or seen.is_recent(topic.created_ns)):
        return None
    skipped = "messages" if topic.messages is None else format_messages(topic.messages)
    return finding(
        "messages_skipped",
        f"The subscription skipped the {skipped} that topic {topic.name} had when it was created.",
        "If that is intended and its backlog is empty, seek to latest to clear this. Otherwise "
        f"deliver the whole topic with: sprawlctl subscription seek {seen.name} earliest",
        warns=is_unused and seen.seconds_since(topic.created_ns) >= DIAGNOSIS_STALL_S,
    )


def _open_transaction(seen: Observation) -> Diagnosis | None:
    """Report ``open_transaction`` if the next messages are behind an open transaction."""
    if seen.transaction_topic is None:
        return None
    return finding(
        "open_transaction",
        f"The next messages of topic {seen.transaction_topic} wait for a transaction to end.",
        "If this lasts, find it with: sprawlctl transaction ls",
        warns=False,
    )


def _throughput_limit(seen: Observation) -> Diagnosis | None:
    """Report ``rate_limited`` if a rate limit holds back an overdue backlog.

    Report ``in_flight_limit`` if a limit on leases holds back an overdue backlog.
    Report ``key_paused`` if paused keys hold back an overdue backlog.
    Report ``workers_busy`` if the backlog is overdue, and all workers are busy.
    """
    config, states = seen.config, seen.stats.states
    waiting, rate = states.waiting, config.max_rate_per_key
    key_rate = f"max_rate_per_key of {rate:g}/s" if rate else "max_rate_per_key of their overrides"
    if not waiting or seen.overdue_s < DIAGNOSIS_STALL_S:
        return None
    if seen.is_throttled:
        code, action = "rate_limited", "Raise max_rate if the workers can take more."
        cause = f"Delivery is at its max_rate of {config.max_rate:g}/s"
    elif any(one.in_flight >= config.max_in_flight for one in seen.stats.partitions):
        code, action = "in_flight_limit", "Acknowledge sooner, or raise max_in_flight."
        cause = f"A partition is at its max_in_flight of {config.max_in_flight:,}"
    elif states.throttled_keys and states.has_too_many_keys:
        code, action = "rate_limited", "Raise max_rate_per_key, or use more partitions or queues."
        cause = f"New keys are delayed, because too many others are at their {key_rate}"
    elif states.throttled_keys and seen.has_idle_consumer:
        code, action = "rate_limited", "Raise max_rate_per_key if the keys may go faster."
        keys = "1 key is" if states.throttled_keys == 1 else f"{states.throttled_keys:,} keys are"
        cause = f"{keys} at the {key_rate}"
    elif seen.stats.withheld > states.blocked and seen.has_idle_consumer:
        code, cause = "in_flight_limit", "Keys are at their limit of leases"
        action = f"To see the overrides, run: sprawlctl subscription key ls {seen.name}"
        if paused := seen.paused_keys:
            code = "key_paused"
            cause = "1 key is paused" if paused == 1 else f"{paused:,} keys are paused"
            cause += " and others may be at their limit of leases" if seen.stats.in_flight else ""
    elif not seen.has_idle_consumer:
        code, action = "workers_busy", "If the backlog keeps growing, add workers or concurrency."
        cause = "All workers are busy"
    else:
        return None
    return finding(code, f"{cause}, with {format_messages(waiting)} waiting.", action, warns=False)


_RULES: Final[tuple[Callable[[Observation], Diagnosis | None], ...]] = (
    _partition_unavailable,
    _invalid_progress,
    _paused,
    _webhook_failing,
    _dead_letters_rejected,
    _no_worker,
    _unknown_task,
    _handler_stuck,
    _deliveries_failing,
    _retry_blocks_key,
    _messages_lost,
    _delay_exceeds_retention,
    _loss_imminent,
    _filter_rejects_all,
    _messages_dropped,
    _open_transaction,
    _throughput_limit,
    _unused_topic,
    _messages_skipped,
)


def _uncapitalize(text: str) -> str:
    return text[0].lower() + text[1:]


def _shorten(error: str) -> str:
    line = " ".join(error.split())
    return f"last error: {line[:_ERROR_LENGTH_MAX]}{'…' if len(line) > _ERROR_LENGTH_MAX else ''}"
