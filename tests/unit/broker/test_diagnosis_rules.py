"""The thresholds and priorities of a subscription's diagnosis, and the names that count as similar."""

from dataclasses import replace

import pytest

from sprawl.broker.diagnosis.rules import Observation, SkippedTopic, diagnose
from sprawl.broker.diagnosis.spelling import similar_names
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.outcomes import Outcomes
from sprawl.delivery.rpc.states import Blocker, ConsumerLeases, Lease, StateSummary
from sprawl.delivery.rpc.stats import PartitionSummary, SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.limits import DIAGNOSIS_RECENT_S
from sprawl.predictor.loss import Loss
from sprawl.system.clock import SECOND_NS


def ago(seconds):
    return (1_000_000 - seconds) * SECOND_NS


def observe(*, leased_s=None, blocker=None, requested_s=0, health=None, is_whole=True, **fields):
    """Describe a subscription whose backlog is an hour old."""
    leases = {} if leased_s is None else {7: ConsumerLeases(1, [Lease(ago(leased_s), "m", 1, 0)])}
    states = StateSummary(waiting=100, blocker=blocker, consumers=leases)
    return Observation(
        name="work",
        config=SubscriptionConfig(topics=("jobs",)),
        stats=SubscriptionStats(
            partitions_count=1, backlog=101, in_flight=len(leases), states=states, is_whole=is_whole
        ),
        health=DeliveryHealth(due_ns=ago(3_600), **(health or {})),
        now_ns=ago(0),
        requested_ns=ago(requested_s),
        worker_names={7: "web-1"},
        **fields,
    )


def history(*events):
    """Record (seconds ago, acks, nacks) while one message is always leased."""
    outcomes = Outcomes()
    for seconds, acks, nacks in events:
        outcomes.record([1, acks, nacks, 0, 0, 0, 0], 1, ago(seconds))
    return {"outcomes": outcomes}


def blocker(state, attempts=1, due_s=0):
    return Blocker("m", state, attempts, ago(-due_s), "", 3)


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        (observe(), "info workers_busy"),
        (observe(is_throttled=True), "info rate_limited"),
        (observe(requested_s=59), "info no_worker"),
        (observe(requested_s=60), "warning no_worker"),
        (observe(leased_s=59), "info long_running"),
        (observe(leased_s=60), "warning handler_stuck"),
        (observe(leased_s=700, health=history((1_300, 0, 0), (700, 1, 0))), "info long_running"),
        (observe(leased_s=700, health=history((1, 1, 0))), "info long_running"),
        (
            observe(leased_s=700, health=history((1, 1, 0)), blocker=blocker("leased")),
            "warning handler_stuck",
        ),
        (observe(leased_s=900, health=history((1, 1, 0))), "warning handler_stuck"),
        (observe(health=history((59, 0, 50))), "info deliveries_failing"),
        (observe(health=history((60, 0, 50))), "warning deliveries_failing"),
        (observe(blocker=blocker("delayed", 3, 30)), "info retry_blocks_key"),
        (observe(blocker=blocker("delayed", 4, 1)), "warning retry_blocks_key"),
        (observe(health=history((90, 0, 50), (1, 0, 50))), "warning deliveries_failing"),
        (observe(health=history((90, 0, 50), (9, 1, 50), (1, 0, 5))), "info workers_busy"),
        (observe(health={"imminent_loss": Loss(ago(-300), "age", 0.9)}), "warning loss_imminent"),
        (observe(health={"has_invalid_progress": True}), "warning invalid_progress"),
        (observe(is_whole=False, requested_s=60), "warning partition_unavailable"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_finding(seen, expected):
    found = diagnose(seen)
    assert f"{found.severity} {found.code}" == expected


@pytest.mark.parametrize(
    ("hung", "leased", "code"),
    [
        (7, 8, "handler_stuck"),
        (7, 100, "handler_stuck"),
        (2, 3, "handler_stuck"),
        (2, 8, "long_running"),
        (1, 1, "long_running"),
    ],
)
def test_some_handlers_hang_while_another_acknowledges(hung, leased, code):
    seen = observe(health=history((1, 1, 0)))
    seen.stats.in_flight = leased
    seen.stats.states.consumers[7] = ConsumerLeases(leased, [Lease(ago(90), "m", 1, 0)] * hung)
    assert diagnose(seen).code == code


@pytest.mark.parametrize(
    ("age_s", "count", "is_shared", "severity"),
    [
        (59, 5, False, "info"),
        (9_000, 5, False, "warning"),
        (60, 5, True, "info"),
        (60, None, False, "info"),
        (9_000, None, False, None),
    ],
)
def test_skipped_messages_are_a_warning_only_in_an_unused_queue(age_s, count, is_shared, severity):
    topic = SkippedTopic("jobs", ago(age_s), count, is_shared)
    found = diagnose(observe(has_idle_consumer=True, skipped_topic=topic))
    assert (found and found.severity) == severity


def test_drops_are_reported_while_they_are_recent_and_the_policy_applies():
    def after_drops(seconds, on_full):
        seen = observe(has_idle_consumer=True)
        seen.health.outcomes.record([0, 0, 0, 0, 0, 0, 3], 0, ago(seconds))
        seen.stats.dropped = 3
        return diagnose(replace(seen, config=SubscriptionConfig(topics=("jobs",), on_full=on_full)))

    found = after_drops(DIAGNOSIS_RECENT_S - 1, "drop_oldest")
    assert (found.severity, found.code) == ("info", "messages_dropped")
    assert "dropped 3 messages" in found.detail
    assert after_drops(DIAGNOSIS_RECENT_S, "drop_oldest") is None
    assert after_drops(1, "block") is None


def test_in_flight_limit_applies_per_partition():
    def with_leases(*counts):
        seen = observe(has_idle_consumer=True)
        seen.stats.in_flight = sum(counts)
        seen.stats.partitions = [
            PartitionSummary("jobs", 1, number, 0, 60, 60, count, 0, 0, 0, None)
            for number, count in enumerate(counts)
        ]
        return diagnose(replace(seen, config=SubscriptionConfig(topics=("jobs",), max_in_flight=5)))

    found = with_leases(0, 5)
    assert (found.severity, found.code) == ("info", "in_flight_limit")
    assert "max_in_flight of 5, with 100 messages waiting" in found.detail
    assert with_leases(4, 4) is None


@pytest.mark.parametrize(
    ("paused_keys", "code", "cause"),
    [(0, "in_flight_limit", "Keys are at their limit"), (1, "key_paused", "1 key is paused,")],
)
def test_a_paused_key_is_not_reported_as_a_limit(paused_keys, code, cause):
    seen = observe(has_idle_consumer=True, paused_keys=paused_keys)
    seen.stats.withheld = 100
    found = diagnose(seen)
    assert (found.code, found.detail[: len(cause)]) == (code, cause)


def test_cause_of_a_stall_is_followed_by_the_loss():
    seen = observe(requested_s=600, health={"imminent_loss": Loss(ago(-300), "age", 0.9)})
    assert diagnose(seen).detail == (
        "No worker has pulled for 10 min, with 100 messages waiting; "
        "the age limit starts to remove unacknowledged messages in 5 min."
    )


def test_ack_at_one_leader_clears_the_failures_at_another():
    health = history((90, 0, 50), (2, 0, 50))
    health["outcomes"].join(history((1, 1, 0))["outcomes"])
    assert diagnose(observe(health=health)).severity == "info"


@pytest.mark.parametrize(
    "typo",
    ["send.emials", "send.email", "send.emaills", "sand.emails", "Send.Emails", "send_emails"],
)
def test_typing_errors_are_similar(typo):
    assert "send.emails" in similar_names(typo)


@pytest.mark.parametrize(("name", "other"), [("a.us", "a.uk"), ("job1", "job2"), ("v1.2", "v12")])
def test_numbers_and_short_words_are_not_similar(name, other):
    assert other not in similar_names(name)


@pytest.mark.parametrize(("may_see", "ending"), [(True, "in 5 min."), (False, "soon.")])
def test_time_of_a_loss_needs_the_right_to_see_retention(may_see, ending):
    health = {"imminent_loss": Loss(ago(-300), "age", 0.9)}
    assert diagnose(observe(health=health, may_see_retention=may_see)).detail.endswith(ending)


def test_throttled_keys_are_the_limit_only_while_a_worker_is_idle_or_new_keys_wait():
    idle, busy = observe(has_idle_consumer=True), observe()
    idle.stats.states.throttled_keys = busy.stats.states.throttled_keys = 3
    assert diagnose(idle).detail.startswith("3 keys are at the max_rate_per_key")
    assert diagnose(busy).code == "workers_busy"
    busy.stats.states.has_too_many_keys = True
    assert diagnose(busy).code == "rate_limited"
    assert diagnose(busy).detail.startswith("New keys are delayed")
