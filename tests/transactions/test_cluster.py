"""``POST /v1/transactions`` on four nodes and a proxy node."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain, count, cycle, takewhile

import httpx
import pytest

from tests.support.api.calls import ask, call, payloads
from tests.support.api.tiers import metric, to_disk
from tests.support.api.transactions import commit, send_together
from tests.support.nodes.cluster import DISKLESS
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import TIMEOUT_S, until

PARTITIONS = 12


def spread(name):
    """Return messages for all leaders, and for a topic that does not exist yet."""
    placed = [
        {"topic": "wide", "partition": n, "payload": f"{name}-{n}"} for n in range(PARTITIONS)
    ]
    return [*placed, {"topic": name, "payload": name}]


@pytest.mark.long
def test_any_node_commits_once_also_concurrently_and_after_a_failover(nodes):
    cluster = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
    proxy = nodes.make("proxy", cluster[0], **DISKLESS)
    proxy.start()
    everyone = [*cluster, proxy]
    call(proxy, "PUT", "topics/wide", partitions=PARTITIONS)
    receipts, expected = {}, []

    def assert_stored(name, readers):
        expected.extend(one["payload"] for one in spread(name)[:PARTITIONS])
        for reader in readers:
            assert sorted(payloads(reader, "wide")) == sorted(expected), reader.name
            assert payloads(reader, name) == [name]

    for node in everyone:
        receipts[node.name] = commit(node, spread(node.name), node.name)
        assert_stored(node.name, everyone)
    assert receipts["proxy"][0]["durability"]["reached"] == "quorum-disk"

    with ThreadPoolExecutor(len(everyone)) as threads:
        receipts["race"], *others = threads.map(
            lambda n: commit(n, spread("race"), "race"), everyone
        )
    assert others == [receipts["race"]] * len(others)
    assert_stored("race", everyone)

    for victim in cluster:
        victim.kill()
        survivor = next(node for node in cluster if node is not victim)
        assert {name: commit(survivor, spread(name), name) for name in receipts} == receipts
        name = f"without-{victim.name}"
        receipts[name] = commit(survivor, spread(name), name)
        assert_stored(name, [survivor])
        victim.spawn()
        until_settled(cluster)
    for node in everyone:
        assert "Traceback" not in node.log.read_text()


@pytest.mark.medium
@pytest.mark.no_failover
def test_a_message_that_only_its_leader_rejects_fails_only_its_own_request(nodes):
    leader = nodes.start("n0", SPRAWL_ENABLE_AI="false")
    call(leader, "PUT", "topics/strict", max_message_bytes=1)
    call(leader, "PUT", "topics/other", partitions=1)
    # A proxy node has no topic settings to check messages against.
    proxy = nodes.start("proxy", leader, **DISKLESS)
    commit(proxy, [{"topic": "other", "payload": "first"}], "first")
    transactions = [
        ([{"topic": topic, "payload": key} for topic in ("other", "strict")], key)
        for key in ("a", "too large", "b")
    ]
    responses = send_together(proxy, [*transactions, ([{"topic": "other", "payload": "c"}], "c")])
    assert [one.status_code for one in responses] == [201, 413, 201, 201]
    assert responses[1].json()["location"] == "/messages/1"
    assert sorted(payloads(leader, "strict")) == ["a", "b"]
    assert sorted(payloads(leader, "other")) == ["a", "b", "c", "first"]
    # The invalid request aborts a shared transaction, and then one of its own.
    assert metric(leader, "sprawl_transactions_aborted_total") > 1


@pytest.mark.long
def test_the_receipts_of_shared_transactions_move_with_their_slots(nodes):
    first = nodes.start("n0", SPRAWL_ENABLE_AI="false")
    call(first, "PUT", "topics/wide", partitions=PARTITIONS)
    transactions = [(spread(str(number))[:PARTITIONS], str(number)) for number in range(48)]

    def send_all(node, some):
        # Each call has another transaction, and so another coordinator slot.
        groups = [send_together(node, some[at : at + 3]) for at in range(0, len(some), 3)]
        return [one.json()["results"] for group in groups for one in group]

    receipts = send_all(first, transactions[:24])
    # These receipts are now only in the checkpoint, which a snapshot must copy.
    to_disk(first, "wide")
    others = [nodes.start(f"n{at}", first, SPRAWL_ENABLE_AI="false") for at in range(1, 4)]
    until_settled(nodes.all)
    receipts += send_all(others[0], transactions[24:])
    assert sum(metric(node, "sprawl_transaction_keys") for node in nodes.all) == len(transactions)

    first.kill()
    assert [commit(others[1], *one) for one in transactions] == receipts
    assert len(payloads(others[2], "wide")) == len(transactions) * PARTITIONS
    for node in nodes.all:
        assert "Traceback" not in node.log.read_text()


@pytest.mark.long
def test_shared_transactions_commit_each_key_once_through_failovers(nodes):
    cluster = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
    call(cluster[0], "PUT", "topics/wide", partitions=PARTITIONS)
    receipts, stopping = {}, threading.Event()

    def messages_of(key):
        partitions = random.Random(key).sample(range(PARTITIONS), 2)
        return [{"topic": "wide", "partition": one, "payload": key} for one in partitions]

    def write(name, node):
        """Commit a sequence of keys, through any other node while ``node`` is down."""
        with httpx.Client(timeout=TIMEOUT_S) as http:
            for key in takewhile(
                lambda _: not stopping.is_set(), map(f"{name}-{{}}".format, count())
            ):
                body, headers = {"messages": messages_of(key)}, {"Idempotency-Key": key}
                for target in chain([node], cycle(cluster)):
                    with suppress(httpx.TransportError):
                        url = f"{target.url}/v1/transactions"
                        response = http.post(url, json=body, headers=headers)
                        if response.status_code not in (503, 504):
                            break
                ids = [one["id"] for one in response.raise_for_status().json()["results"]]
                assert receipts.setdefault(key, ids) == ids

    def wait_for_commits():
        goal = len(receipts) + 100
        until(lambda: len(receipts) >= goal or any(one.done() for one in writers))

    # Two nodes get each sequence, so most keys are sent twice at about the same time.
    with ThreadPoolExecutor(24) as threads:
        writers = [threads.submit(write, at // 2, cluster[at % 4]) for at in range(24)]
        try:
            for victim in cluster[:2]:
                wait_for_commits()
                victim.kill()
                wait_for_commits()
                victim.spawn()
                until_settled(cluster)
        finally:
            stopping.set()
    for writer in writers:
        writer.result()
    until(lambda: not ask(cluster[-1], "/v1/transactions")["transactions"])
    assert sorted(payloads(cluster[-1], "wide")) == sorted([*receipts] * 2)
    for node in cluster:
        assert "Traceback" not in node.log.read_text()
