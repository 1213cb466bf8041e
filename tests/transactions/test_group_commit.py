"""Concurrent requests to ``POST /v1/transactions`` share a transaction, but not their outcomes."""

import hashlib
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from sprawl.log.checkpoint.kinds import KEY_RESERVATIONS_KIND, RECEIPT_INDEX_KIND, RECEIPTS_KIND
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.support.api.calls import ask, call, payloads
from tests.support.api.tiers import metric, to_disk
from tests.support.api.transactions import (
    commit,
    open_transaction,
    send,
    send_together,
    sent_together,
)
from tests.support.kafka.nodes import KafkaNodes
from tests.support.polling import until

COUNT = 32


def pair(topics, payload):
    return [{"topic": topic, "payload": payload} for topic in topics]


def create(node, topics):
    for name in topics:
        call(node, "PUT", f"topics/{name}", partitions=1)


def end_offset(node, topic):
    return ask(node, f"/v1/topics/{topic}")["partitions"][0]["high_offset"]


def statuses(responses):
    return [one.status_code for one in responses]


@pytest.mark.parametrize("is_keyed", [False, True])
def test_concurrent_requests_share_one_marker_and_get_their_own_receipts(node, topics, is_keyed):
    create(node, topics)
    committed = metric(node, "sprawl_transactions_committed_total")
    transactions = [
        (pair([*topics, topics[0]][: 1 + n % 3], str(n)), f"{topics[0]}-{n}" if is_keyed else None)
        for n in range(COUNT)
    ]
    responses = send_together(node, transactions)
    assert statuses(responses) == [201] * COUNT
    read = {
        one["id"]: {"topic": name, "payload": one["payload"]}
        for name in topics
        for one in ask(node, f"/v1/topics/{name}/messages")["messages"]
    }
    for (messages, _), response in zip(transactions, responses, strict=True):
        assert [read.pop(one["id"]) for one in response.json()["results"]] == messages
    assert not read
    if is_keyed:
        retries = send_together(node, transactions)
        assert [one.json()["results"] for one in retries] == [
            [receipt | {"duplicate": True} for receipt in one.json()["results"]]
            for one in responses
        ]
    assert [end_offset(node, name) - len(payloads(node, name)) for name in topics] == [1, 1]
    assert metric(node, "sprawl_transactions_committed_total") == committed + COUNT


def test_invalid_and_repeated_requests_do_not_abort_the_others(node, topics):
    create(node, topics)
    old, new = topics
    commit(node, pair(topics, "old"), old)
    aborted = metric(node, "sprawl_transactions_aborted_total")
    responses = send_together(
        node,
        [
            (pair(topics, "old"), old),
            (pair(topics, "conflicting"), old),
            ([*pair(topics, "invalid"), {"topic": old, "payload": "x", "partition": 1}], "a"),
            ([*pair(topics, "malformed"), {"topic": old}], "b"),
            (pair(topics, "new"), new),
            (pair(topics, "new"), new),
        ],
    )
    assert statuses(responses[:4]) == [200, 409, 400, 400]
    assert sorted(statuses(responses[4:])) == [200, 201]
    assert [payloads(node, name) for name in topics] == [["old", "new"]] * 2
    assert metric(node, "sprawl_transactions_aborted_total") == aborted


def test_a_rate_limited_topic_fails_only_its_own_requests(nodes):
    node = nodes.start("n0", SPRAWL_PUBLISH_RATE_PER_TOPIC="10", SPRAWL_ENABLE_AI="false")
    create(node, ["busy", "quiet", "shared"])
    assert send(node, pair(["busy"] * 5_000, "burst")).status_code == 201
    responses = send_together(
        node, [(pair(["shared", name], name), name) for name in ("quiet", "busy")]
    )
    assert statuses(responses) == [201, 429]
    assert responses[1].json()["location"] == "/messages/1"
    assert payloads(node, "shared") == ["quiet"]


@pytest.mark.medium
def test_a_request_that_fits_in_storage_does_not_fail_with_a_larger_one(nodes):
    node = nodes.start("n0", SPRAWL_ENABLE_AI="false", SPRAWL_STORAGE_DISK_ENABLED="false")
    call(node, "PUT", "topics/kept", partitions=1, discard="new")
    # The node must be able to read both requests in one iteration.
    large, small = pair(["kept"], "x" * 40_000), pair(["kept"], "small")
    for filler in (large * 25, large):
        assert 507 in (send(node, filler).status_code for _ in range(100))
    assert statuses(send_together(node, [(large, "large"), (small, "small")])) == [507, 201]


@pytest.mark.medium
def test_receipts_are_read_from_disk_after_a_restart(nodes, topics):
    node = nodes.start("n0", SPRAWL_ENABLE_AI="false")
    create(node, topics)
    transactions = [(pair(topics, str(n)), str(n)) for n in range(COUNT)]
    receipts = [one.json()["results"] for one in send_together(node, transactions)]
    to_disk(node, topics[0])
    node.kill()
    with LogStore(node.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        everything = {key[3:4] for key in load_subscriptions(store.state, skipped_kinds=())}
        by_default = {key[3:4] for key in load_subscriptions(store.state)}
    assert everything - by_default == {KEY_RESERVATIONS_KIND, RECEIPT_INDEX_KIND, RECEIPTS_KIND}
    node.start()
    assert metric(node, "sprawl_transaction_keys") == COUNT
    assert [commit(node, *one) for one in transactions] == receipts
    assert len(payloads(node, topics[0])) == COUNT


@pytest.mark.medium
def test_the_limit_on_keys_shows_in_metrics_and_affects_one_credential(nodes, tmp_path):
    (auth_file := tmp_path / "auth.conf").write_text(
        "".join(
            f"token {name} admin sha256={hashlib.sha256(name.encode()).hexdigest()}\n"
            for name in ("busy", "quiet")
        )
    )
    node = nodes.make("n0", SPRAWL_AUTH_FILE=str(auth_file), SPRAWL_ENABLE_AI="false")
    node.program = "few-transaction-keys"
    node.start()
    messages, headers = pair(["a"], "x"), {"Authorization": "Bearer quiet", "Accept": "text/plain"}
    assert send(node, messages, "0", "quiet").status_code == 201
    for first in (0, 50):
        transactions = [(messages, str(n)) for n in range(first, first + 50)]
        assert statuses(send_together(node, transactions, "busy")) == [201] * 50
        metrics = httpx.get(f"{node.url}/metrics", headers=headers).text
        assert f"sprawl_transaction_keys_used_percent {first + 50}\n" in metrics
    limited = send(node, messages, "new", "busy")
    assert (limited.status_code, "http_transaction_keys_max" in limited.text) == (429, True)
    allowed = [("7", "busy"), (None, "busy"), ("new", "quiet")]
    assert statuses(send(node, messages, *one) for one in allowed) == [200, 201, 201]


@pytest.mark.medium
@pytest.mark.parametrize("is_briefly_blocked", [False, True])
def test_a_request_does_not_wait_for_an_open_transaction_in_another_topic(
    tmp_path, is_briefly_blocked
):
    with closing(KafkaNodes(tmp_path)) as nodes, ThreadPoolExecutor() as pool:
        node = nodes.make("n0", SPRAWL_ENABLE_AI="false")
        node.program = "patient-transactions"
        node.start()
        create(node, ["held", "free"])
        held = open_transaction([node], "held", [{"topic": "held", "value": "kafka"}])
        if is_briefly_blocked:
            brief = open_transaction([node], "brief", [{"topic": "free", "value": "kafka"}])
        transactions = [(pair(["held", "free"], "first"), None), (pair(["free"], "second"), None)]
        with sent_together(node, transactions) as (blocked, other):
            waiting = pool.submit(blocked.getresponse)
            if is_briefly_blocked:
                until(lambda: end_offset(node, "free") == 4, "the shared marker is written")
                brief.commit_transaction(60)
            (second,) = json.load(other.getresponse())["results"]
            assert "second" in payloads(node, "free")
            assert not waiting.done()
            held.commit_transaction(60)
            _, first = json.load(waiting.result())["results"]
        assert payloads(node, "held") == ["kafka", "first"]
        for receipt, payload in ((first, "first"), (second, "second")):
            assert ask(node, f"/v1/messages/{receipt['id']}")["payload"] == payload


@pytest.mark.parametrize(("durability", "is_one_commit"), [("disk", True), ("memory", False)])
def test_one_commit_is_enough_unless_a_topic_is_visible_before_its_fsync(
    node, topics, durability, is_one_commit
):
    for name in topics:
        call(node, "PUT", f"topics/{name}", partitions=1, durability=durability)

    def count_commits(key):
        before = metric(node, "sprawl_disk_commits_total")
        commit(node, pair(topics, key), key)
        return metric(node, "sprawl_disk_commits_total") - before

    # Background work can add a commit to some attempts.
    assert (min(count_commits(f"{topics[0]}-{n}") for n in range(5)) == 1) is is_one_commit
