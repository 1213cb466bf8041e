"""A preview reports what its change then removes or runs again, on one node and on four."""

import time
from contextlib import closing

import httpx
import pytest
from confluent_kafka import Producer

from tests.support.api.calls import call, payloads
from tests.support.api.queues import Queue
from tests.support.api.tiers import publish_lines, to_disk
from tests.support.kafka.nodes import KafkaNodes, address
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import TIMEOUT_S, until

DAY_S = 86_400

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def node(request, tmp_path_factory):
    with closing(KafkaNodes(tmp_path_factory.mktemp("removal"), no_failover=True)) as nodes:
        started = start_sharded(nodes, request.param, SPRAWL_ENABLE_AI="false")
        yield started[-1]
        for one in started:
            assert "Traceback" not in one.log.read_text()


def add(node, topic, count, **fields):
    publish_lines(node, topic, [{"payload": "job", **fields}] * count)


def apply(node, method, path, **body):
    """Apply a change after its dry run, and return the texts of the effects that both report."""
    dry = call(node, method, f"{path}?dry_run=true", **body).json()["effects"]
    headers = {"Prefer": "return=representation"}
    url = f"{node.url}/v1/{path}"
    real = httpx.request(method, url, json=body or None, headers=headers, timeout=TIMEOUT_S)
    assert real.raise_for_status().json()["effects"] == dry
    return [one["text"] for one in dry]


def await_stored(node, topic, count):
    until(lambda: len(payloads(node, topic)) == count, f"{topic} has {count} messages")


@pytest.mark.long
def test_record_time_applies_an_age_limit_to_old_timestamps(node):
    call(node, "PUT", "topics/stamped", retention={"age_s": DAY_S})
    Queue(node, "stamped", topics=["stamped"])
    producer = Producer({"bootstrap.servers": address(node), "log_level": 0})
    for age_s in [2 * DAY_S] * 70 + [0] * 30:
        producer.produce("stamped", "job", timestamp=int((time.time() - age_s) * 1000))
    assert producer.flush(TIMEOUT_S) == 0
    assert apply(node, "PUT", "topics/stamped", time_basis="record")[0] == (
        "the retention age of 1d deletes 70 unread messages of subscription stamped now"
    )
    await_stored(node, "stamped", 30)


@pytest.mark.parametrize(
    ("name", "method", "action", "body"),
    [
        ("deleted", "DELETE", "", {}),
        ("moved", "POST", ":seek", {"from": "latest"}),
        ("narrowed", "PATCH", "", {"topics": ["elsewhere"]}),
        ("released", "PATCH", "", {"hold_retention": False}),
    ],
)
def test_the_end_of_a_hold_names_the_other_subscriptions(node, name, method, action, body):
    call(node, "PUT", f"topics/{name}", retention={"count": 10})
    Queue(node, name, topics=[name], hold_retention=True)
    other = Queue(node, f"{name}-other", topics=[name])
    add(node, name, 100)
    assert (
        "the retention count of 10 messages then deletes 90 unread messages of "
        f"subscription {other.name} in topic {name}"
    ) in apply(node, method, f"subscriptions/{name}{action}", **body)
    await_stored(node, name, 10)


def test_cancelling_the_job_that_a_limit_waits_for_reports_the_others(node):
    call(node, "PUT", "topics/awaited", retention={"count": 10})
    queue = Queue(node, "awaited", topics=["awaited"])
    for name in ("early", "late"):
        add(node, "awaited", 1, delay_s=DAY_S, idempotency_key=name)
    add(node, "awaited", 98)
    assert apply(node, "POST", "messages/late:cancel")[1:] == []
    assert apply(node, "POST", "messages/early:cancel")[-1] == (
        "the retention count of 10 messages then deletes up to 89 unread messages of "
        "subscription awaited in topic awaited"
    )
    # The hold ends once a pull has passed the cancelled jobs.
    queue.take(1)
    await_stored(node, "awaited", 10)


def test_a_seek_back_reports_leases_retries_and_promotions(node):
    queue = Queue(node, "rewound", order="none")
    add(node, "rewound", 4)
    add(node, "rewound", 1, delay_s=DAY_S, idempotency_key="promoted")
    done, failed, *leased = queue.take(4)
    queue.respond("ack", [done])
    queue.respond("nack", [failed], delay_s=DAY_S)
    call(node, "POST", "messages/promoted:promote")
    assert apply(node, "POST", "subscriptions/rewound:seek", **{"from": "earliest"}) == [
        "the seek delivers up to 1 earlier message to subscription rewound again",
        "the seek ends 2 leases of subscription rewound and their acks become stale",
        "the seek delivers 2 leased messages to subscription rewound again as attempt 1",
        "the seek delivers 1 failed message to subscription rewound at once as attempt 1",
        "the seek delays up to 1 promoted message of subscription rewound again",
    ]
    assert queue.call("ack", ack_ids=[one["ack_id"] for one in leased])["results"] == ["stale"] * 2
    assert [one["attempt"] for one in queue.take(4)] == [1] * 4
    assert queue.pull() == []


@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_a_size_limit_counts_uneven_messages(node, tier):
    name = f"uneven-{tier}"
    Queue(node, name)
    for size in [50_000] * 3 + [10] * 40:
        publish_lines(node, name, [{"payload": "x" * size}])
    if tier == "disk":
        to_disk(node, name)
    assert apply(node, "PUT", f"topics/{name}", retention={"bytes": 60_000}) == [
        f"the retention size of 58.59KiB deletes 2 unread messages of subscription {name} now"
    ]
    await_stored(node, name, 41)


def test_a_seek_reports_what_acknowledged_retention_then_removes(node):
    call(node, "PUT", "topics/final", retention={"acknowledged": True})
    Queue(node, "final", topics=["final"])
    add(node, "final", 5)
    assert apply(node, "POST", "subscriptions/final:seek", **{"from": "offset:3"}) == [
        "the seek skips 3 unread messages of subscription final",
        (
            "acknowledged retention then deletes up to 3 stored messages of topic final "
            "that every consumer has settled or skipped"
        ),
    ]
    await_stored(node, "final", 2)


def test_changes_that_take_effect_later_have_a_preview(node):
    call(node, "PUT", "topics/later", partitions=2)
    Queue(node, "later", topics=["later"])
    add(node, "later", 500, key="a")
    (text,) = apply(node, "PUT", "topics/later", retention={"age_s": 3_600})
    assert "deletes 500 unread messages of subscription later within 1h unless" in text
    for setting, value in (("partitions", 4), ("partitioner", "xxh3")):
        (text,) = apply(node, "PUT", "topics/later", **{setting: value})
        assert text.startswith(f"changing {setting} moves the keys of topic later")


def test_a_lower_age_reports_what_the_old_one_would_have_removed_later(node):
    call(node, "PUT", "topics/sooner", retention={"age_s": 3_600})
    Queue(node, "sooner", topics=["sooner"])
    add(node, "sooner", 3)
    time.sleep(1.1)
    (text,) = apply(node, "PUT", "topics/sooner", retention={"age_s": 3_599})
    assert "deletes 3 unread messages of subscription sooner within" in text


def test_a_seek_back_ignores_the_leases_of_purged_messages(node):
    queue = Queue(node, "purged", order="none")
    add(node, "purged", 20)
    queue.respond("ack", queue.take(20)[10:])
    call(node, "POST", "topics/purged:purge", below=[10])
    texts = apply(node, "POST", "subscriptions/purged:seek", **{"from": "earliest"})
    assert texts[0] == "the seek delivers up to 10 earlier messages to subscription purged again"


def test_a_count_limit_reports_the_messages_behind_an_open_transaction(node):
    Queue(node, "unstable")
    config = {"bootstrap.servers": address(node), "transactional.id": "open", "log_level": 0}
    producer = Producer(config)
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce("unstable", "open")
    assert producer.flush(TIMEOUT_S) == 0
    add(node, "unstable", 99)
    assert "deletes up to 90 " in apply(node, "PUT", "topics/unstable", retention={"count": 10})[0]
    producer.commit_transaction(TIMEOUT_S)
    await_stored(node, "unstable", 10)


def test_a_limit_reports_that_it_ends_unlimited_retries(node):
    queue = Queue(node, "endless", order="none", max_attempts=0)
    add(node, "endless", 5)
    queue.respond("nack", queue.take(1), delay_s=DAY_S)
    assert apply(node, "PUT", "topics/endless", retention={"count": 1})[-1] == (
        "subscription endless dead-letters each message beyond the limit at its next failure"
    )
