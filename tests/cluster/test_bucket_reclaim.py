"""Removed messages leave the bucket, on one node and on four."""

import json
import secrets

import pytest

from sprawl.cloud.store.layout import TRASH_PREFIX
from sprawl.cloud.tools.verify import verify
from tests.support.api.calls import ask, call, store
from tests.support.api.compaction import read
from tests.support.api.erasure import tier_compact
from tests.support.api.subscriptions import pull, subscribe, texts
from tests.support.api.tiers import post, publish_lines, tiers
from tests.support.cloud.payloads import open_bucket, stored_payloads
from tests.support.cloud.tier import cloud, minio_place, restored
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.nodes.sprawlctl import ctl, ctl_tier
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixtures
pytestmark = [
    pytest.mark.long,
    pytest.mark.no_failover,
    pytest.mark.needs("duckdb"),
    pytest.mark.timeout(600),
    pytest.mark.parametrize(
        ("count", "kind"),
        [
            pytest.param(1, "minio", marks=pytest.mark.needs("minio")),
            (4, "folder"),
        ],
    ),
]


def start(nodes, count, program, **settings):
    if count > 1:
        return start_sharded(nodes, count, program, **settings)
    node = nodes.make("n0", **settings)
    node.program = program
    node.start()
    return [node]


def upload(cluster, topic):
    def is_uploaded(node):
        post(node, "/store/tiers", {"topic": topic, "tier": "cloud"})
        found = tiers(node)
        return found["memory"]["messages"] == found["disk"]["messages"] == 0

    for node in cluster:
        until(lambda node=node: is_uploaded(node))


def run_full_pass(cluster):
    """Request the pass from a node that is not the coordinator, if there is one."""
    coordinator = slot_rows(cluster[0])[0]["leader"]
    node = min(cluster, key=lambda node: node.name == coordinator)
    tier_compact(node)


def publish_random(node, topic, count):
    values = [secrets.token_hex(2048) for _ in range(count)]
    publish_lines(node, topic, [{"payload": value} for value in values])
    return values


def values_of(node, topic):
    return [value for _, _, value in read(node, topic)]


def encoded(expected):
    return sorted(value.encode() for values in expected.values() for value in values)


def assert_serves(node, expected):
    for topic, values in expected.items():
        assert values_of(node, topic) == values
        until(lambda t=topic: ask(node, f"/v1/topics/{t}")["messages"] == len(expected[t]))


def test_the_bucket_shrinks_to_its_live_messages(nodes, cloud, count):
    cluster = start(nodes, count, "fast-reclaim", **cloud)
    node, expected, busy = cluster[0], {f"quiet{n}": [] for n in range(6)}, []
    for _ in range(2):
        for topic, values in expected.items():
            values.extend(publish_random(node, topic, 20))
        busy += publish_random(node, "busy", 800)
        upload(cluster, "busy")
    bucket = open_bucket(cloud)
    call(node, "PUT", "topics/busy", retention={"count": 10})
    expected["busy"] = busy[-10:]

    until(lambda: stored_payloads(bucket) == encoded(expected))
    # Hex digits compress to half.
    live_bytes = sum(map(len, encoded(expected))) // 2
    until(lambda: sum(info.size_bytes for info in bucket.objects("")) <= 1.5 * live_bytes)
    for one in cluster:
        assert_serves(one, expected)


def test_a_full_pass_erases_every_removed_payload(nodes, cloud, count):
    cluster = start(nodes, count, "fast-trash", **cloud)
    node = cluster[0]
    call(node, "PUT", "topics/state", cleanup_policy="compact")
    call(node, "PUT", "topics/ttl", partitions=1)
    subscribe(node, "ttl")
    expected = {"kept": publish_random(node, "kept", 100)}
    for topic in ("purged", "deleted", "undeleted"):
        store(node, topic, topic)
    for number in range(4):
        messages = [{"topic": t, "payload": f"{t}{number}"} for t in ("orders", "payments")]
        call(node, "POST", "transactions", messages=messages)
    lines = [{"payload": "first"}, {"payload": "expired", "ttl_s": 1}, {"payload": "last"}]
    publish_lines(node, "ttl", lines)
    lines = [{"key": "a", "payload": "old"}, {"key": "b", "payload": "other"}]
    publish_lines(node, "state", lines)
    upload(cluster, "kept")

    publish_lines(node, "state", [{"key": "a", "payload": "new"}])
    call(node, "POST", "topics/purged:purge")
    call(node, "POST", "topics/orders:purge", below=[read(node, "orders")[2][0]])
    call(node, "DELETE", "topics/undeleted")
    call(node, "DELETE", "topics/deleted")
    call(node, "POST", "topics/deleted:purge")
    expected |= {
        "purged": [],
        "undeleted": ["undeleted"],
        "orders": ["orders2", "orders3"],
        "payments": [f"payments{number}" for number in range(4)],
        "ttl": ["first", "last"],
        "state": ["other", "new"],
    }
    until(lambda: all(values_of(node, topic) == expected[topic] for topic in ("orders", "ttl")))
    until(lambda: any(tiers(one)["cloud"]["reclaimable_bytes"] for one in cluster))
    tier = tiers(node)["cloud"]
    assert tier["live_bytes"] + tier["reclaimable_bytes"] == tier["stored_bytes"]
    assert "reclaimable" in ctl(node, "tier", "status", "-o", "table").stdout.lower()

    run_full_pass(cluster)
    bucket = open_bucket(cloud)
    assert stored_payloads(bucket, "data/") == encoded(expected)
    until(lambda: not list(bucket.objects(TRASH_PREFIX)))
    call(node, "POST", "topics/undeleted:undelete")
    upload(cluster, "kept")
    for one in cluster:
        assert_serves(one, expected)
        until(lambda one=one: tiers(one)["cloud"]["reclaimable_bytes"] == 0)
    assert texts(pull(node, 2)) == expected["ttl"]
    until(lambda: ask(node, "/v1/subscriptions/work")["lost"] == 1)

    def query_count():
        done = ctl_tier(cloud, "query", "select count(*) as n from messages")
        return json.loads(done.stdout)[0]["n"]

    until(lambda: query_count() == len(encoded(expected)))
    for one in cluster:
        one.kill()
    verify(bucket, lambda key, why: pytest.fail(f"{key}: {why}"))
    copy = nodes.make("restored", **cloud)
    assert restored(cloud, copy.directory, copy.bind_port)["transactions_atomic"]
    copy.start()
    assert_serves(copy, expected)


def test_removed_messages_are_not_uploaded(nodes, cloud, count):
    cluster = start(nodes, count, "fast-trash", **cloud)
    node = cluster[0]
    for topic in ("purged", "emptied", "deleted", "limited"):
        publish_lines(node, topic, [{"payload": f"{topic}{number}"} for number in range(3)])
    call(node, "DELETE", "topics/deleted")
    for topic in ("purged", "emptied", "deleted"):
        call(node, "POST", f"topics/{topic}:purge")
    call(node, "PUT", "topics/limited", retention={"count": 1})
    store(node, "purged", "later")
    expected = {"purged": ["later"], "emptied": [], "limited": ["limited2"]}
    until(lambda: values_of(node, "limited") == expected["limited"])
    upload(cluster, "purged")
    assert stored_payloads(open_bucket(cloud)) == encoded(expected)

    node.stop()
    node.start()
    assert_serves(node, expected)
    store(node, "emptied", "next")
    assert read(node, "emptied") == [(3, None, "next")]
