"""Transactions stay atomic across a restore from a backup or a bucket."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.api.backups import (
    create_backup,
    create_backup_with_hook,
    restore_and_start,
    sprawlctl,
)
from tests.support.api.calls import ask, call, payloads
from tests.support.api.transactions import commit
from tests.support.kafka.nodes import KafkaNodes, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

PARTITIONS = range(6)
NO_OFFSET = -1
SIZES = [pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)]


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path, no_failover=True)) as started:
        yield started


def start(nodes, size, **settings):
    cluster = start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("n0", **settings)]
    for topic in ("orders", "payments"):
        call(cluster[0], "PUT", f"topics/{topic}", partitions=len(PARTITIONS), dedup_window_s=3600)
    return cluster


def start_producer(cluster, version):
    return Transactor(map(kafka_port, cluster), version, timeout_s=600).started()


def write_order(producer):
    assert not producer.send("orders", "order")
    assert not producer.commit_offset(producer.name, "orders", 1)


def assert_fenced(producers, node):
    """Check that the producers cannot finish their transactions, and that their successors can."""
    assert ask(node, "/v1/transactions")["transactions"] == []
    for producer in producers:
        producer.ports = [kafka_port(node)]
        assert producer.send("payments", "payment") != ErrorCode.none
        assert producer.commit() != ErrorCode.none
        assert producer.offset(producer.name, "orders") == NO_OFFSET
    assert payloads(node, "orders") == payloads(node, "payments") == []
    for producer in producers:
        write_order(producer.started())
        assert not producer.commit()
    until(lambda: payloads(node, "orders") == ["order"] * len(producers))


@pytest.mark.parametrize("size", SIZES)
def test_transaction_cannot_continue_after_a_backup_restore(nodes, tmp_path, size):
    cluster = start(nodes, size)
    producers = [start_producer(cluster, version) for version in (1, 2, 1, 2, 2)]
    for producer in producers[:2]:
        write_order(producer)
    create_backup(cluster[0], tmp_path / "backup")
    # The others begin after the backup, the last one in an epoch that the backup does not have.
    assert not producers[-1].abort()
    for producer in producers[2:]:
        write_order(producer)
    assert_fenced(producers, restore_and_start(nodes.make("restored"), tmp_path / "backup"))


def commit_http(node, key):
    return commit(node, [{"topic": "orders", "partition": n, "payload": key} for n in PARTITIONS], key)


@pytest.mark.parametrize("size", SIZES)
def test_backup_under_load_is_a_consistent_cut(nodes, tmp_path, size):
    cluster, stopped = start(nodes, size), threading.Event()
    producers = [start_producer(cluster, version) for version in (1, 2)]
    receipts, counts = {}, {producer.name: 0 for producer in producers}

    def run_http(number):
        while not stopped.is_set():
            key = f"{number}-{len(receipts)}"
            receipts[key] = commit_http(cluster[number % size], key)

    def run_kafka(producer):
        while not stopped.is_set():
            for partition in PARTITIONS:
                assert not producer.send("payments", producer.name, partition)
            assert not producer.commit_offset(producer.name, "orders", counts[producer.name] + 1)
            assert not producer.commit()
            counts[producer.name] += 1

    with ThreadPoolExecutor(6) as pool:
        writers = [pool.submit(run_http, number) for number in range(4)]
        writers += [pool.submit(run_kafka, producer) for producer in producers]
        try:
            until(lambda: receipts and all(counts.values()))
            acknowledged = dict(receipts)
            create_backup(cluster[-1], tmp_path / "backup")
        finally:
            stopped.set()
        for writer in writers:
            writer.result()

    node = nodes.make("restored")
    target = ("--path", node.directory, "--bindPort", node.bind_port)
    assert "warning" not in sprawlctl("backup", "restore", tmp_path / "backup", *target).stderr
    node.start()
    reader = Transactor([kafka_port(node)])
    for name in counts:
        found = {reader.read("payments", partition).count(name) for partition in PARTITIONS}
        assert found == {reader.offset(name, "orders")}
    orders = payloads(node, "orders")
    assert set(orders) >= acknowledged.keys()
    assert sorted(orders) == sorted([*set(orders)] * len(PARTITIONS))
    for key, original in receipts.items():
        assert commit_http(node, key) == original or key not in orders
    assert sorted(payloads(node, "orders")) == sorted([*receipts] * len(PARTITIONS))


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_stalled_backup_lets_a_commit_continue_and_starts_over(nodes, tmp_path, size):
    cluster, first = start(nodes, size), threading.Lock()
    write_order(producer := start_producer(cluster, 1))

    def commit_before_first_seal(step, _fields):
        if step == "seal" and first.acquire(blocking=False):
            assert not producer.commit()

    retries = create_backup_with_hook(cluster[0], tmp_path / "backup", commit_before_first_seal)
    assert any("delayed a transaction" in line for line in retries)
    node = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    assert payloads(node, "orders") == ["order"]
    assert Transactor([kafka_port(node)]).offset(producer.name, "orders") == 1
