"""Transactions stay atomic across a restore from a backup or a bucket."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from msgspec.structs import replace

from sprawl._native import slot_of
from sprawl.cloud.commit.metadata import encode_metadata
from sprawl.cloud.store.layout import LIVE_TOPICS_KEY, METADATA_KEY
from sprawl.kafka.errors import ErrorCode
from tests.support.api.backups import (
    create_backup,
    create_backup_with_hook,
    restore_and_start,
    sprawlctl,
)
from tests.support.api.calls import ask, call, payloads
from tests.support.api.transactions import commit
from tests.support.cloud.queries import settings_of
from tests.support.cloud.transactions import (
    NO_OFFSET,
    PARTITIONS,
    SIZES,
    nodes,
    read_metadata,
    request_upload,
    restore_bucket,
    start,
    start_producer,
    until_uploaded,
)
from tests.support.kafka.nodes import kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.kafka.wire import batches
from tests.support.nodes.sharded import slot_rows, until_settled
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

__all__ = ["nodes"]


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
    return commit(
        node, [{"topic": "orders", "partition": n, "payload": key} for n in PARTITIONS], key
    )


@pytest.mark.long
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
    assert (
        "warning"
        not in sprawlctl("backup", "restore", tmp_path / "backup", "--take-over", *target).stderr
    )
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


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
def test_transaction_cannot_continue_after_a_bucket_restore(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    producers = [start_producer(cluster, version) for version in (1, 2)]
    for producer in producers:
        write_order(producer)
    request_upload(cluster[0])
    until(lambda: sum(key[3:4] == b"w" for key in read_metadata(objects).subscriptions) == 2)
    assert_fenced(producers, restore_bucket(nodes, "restored", cluster, objects)[0])


def upload_between_two_writes(cluster, objects):
    """Upload two whole transactions, the first halves of two others, and a plain message."""
    producers = [start_producer(cluster, version) for version in (1, 2)]
    for producer in producers:
        for topic in ("orders", "payments"):
            assert not producer.send(topic, "whole")
        assert not producer.commit()
    for producer in producers:
        assert not producer.send("orders", "partial")
    url = f"{cluster[0].url}/v1/topics/orders/messages?partition=0"
    httpx.post(url, content="plain", timeout=60).raise_for_status()
    request_upload(cluster[0])
    for producer in producers:
        for partition in PARTITIONS:
            assert not producer.send("payments", "partial", partition)
    for producer in producers:
        assert not producer.commit()
    until_uploaded(objects, 7)


def assert_only_whole(node):
    assert payloads(node, "orders") == ["whole", "whole", "plain"]
    assert payloads(node, "payments") == ["whole", "whole"]


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
def test_partly_uploaded_transaction_is_hidden(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    upload_between_two_writes(cluster, objects)
    node, summary = restore_bucket(nodes, "restored", cluster, objects)
    assert (summary["hidden_records"], summary["transactions_atomic"]) == (2, True)
    assert_only_whole(node)
    fetched = batches(Transactor([kafka_port(node)]).fetch("orders").records)
    values = [record.value for batch in fetched if not batch.is_control_batch for record in batch]
    assert values == [b"whole", b"whole", b"plain"]
    call(node, "PUT", "subscriptions/work", topics=["orders"], **{"from": "earliest"})
    pulled = []

    def has_pulled_all():
        page = call(node, "POST", "subscriptions/work:pull", max=9, lease_s=600).json()
        pulled.extend(message["payload"] for message in page["messages"])
        return "plain" in pulled

    until(has_pulled_all)
    assert pulled == ["whole", "whole", "plain"]
    assert ctl_tier(settings_of(objects), "verify").returncode == 0


@pytest.mark.long
def test_partly_uploaded_transaction_stops_a_restore_and_is_restored_on_request(nodes, tmp_path):
    cluster = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    upload_between_two_writes(cluster, objects)
    cluster[0].kill()
    flags = "--hide-partial-transactions", "--keep-partial-transactions"
    for options, status in ((["--take-over"], 1), (["--rehearse"], 1), (["--rehearse", *flags], 2)):
        done = ctl_tier(settings_of(objects), "restore", "--path", tmp_path / "new", *options)
        assert done.returncode == status and all(flag in done.stderr for flag in flags)
        assert not (tmp_path / "new").exists()
    node, summary = restore_bucket(nodes, "all", cluster, objects, "--keep-partial-transactions")
    assert not summary["transactions_atomic"]
    assert payloads(node, "orders").count("partial") == 2


@pytest.mark.long
def test_hidden_transaction_stays_hidden_on_new_nodes_and_after_another_restore(nodes, tmp_path):
    cluster = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    upload_between_two_writes(cluster, objects)
    first, _ = restore_bucket(nodes, "restored", cluster, objects)
    cluster = [first, *(nodes.start(f"peer{n}", first, **settings_of(objects)) for n in range(3))]
    until_settled(cluster)
    for node in cluster:
        assert_only_whole(node)
    commit(first, [{"topic": f"later{n}", "payload": "whole"} for n in range(6)], "key")
    request_upload(first)
    until_uploaded(objects, 13)
    node, summary = restore_bucket(nodes, "again", cluster, objects)
    assert (summary["hidden_records"], summary["transactions_atomic"]) == (0, True)
    assert_only_whole(node)
    assert [payloads(node, f"later{n}") for n in range(6)] == [["whole"]] * 6


@pytest.mark.long
@pytest.mark.needs("duckdb")
def test_hidden_transaction_is_hidden_from_queries(nodes, tmp_path):
    cluster = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    upload_between_two_writes(cluster, objects)
    restore_bucket(nodes, "restored", cluster, objects)
    until(lambda: '"hidden"' in next(objects.rglob(LIVE_TOPICS_KEY)).read_text())
    done = ctl_tier(settings_of(objects), "query", "select distinct value from messages order by 1")
    assert json.loads(done.stdout) == [{"value": "plain"}, {"value": "whole"}]


@pytest.mark.long
def test_topic_change_is_restored_if_slots_without_messages_have_no_watermark(nodes, tmp_path):
    (first,) = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    commit_http(first, "key")
    request_upload(first)
    until_uploaded(objects, len(PARTITIONS))
    topics = read_metadata(objects).topics
    call(first, "PUT", "topics/orders", partitions=len(PARTITIONS), dedup_window_s=1800)
    until(lambda: read_metadata(objects).topics != topics)
    first.kill()
    # New leaders report this if they got their slots from a restored node.
    metadata = read_metadata(objects)
    covers = {slot: metadata.covers[slot] for slot in (slot_of("orders", n) for n in PARTITIONS)}
    metadata = replace(metadata, covers=covers, pending_builds=())
    next(objects.rglob(METADATA_KEY)).write_bytes(encode_metadata(metadata))
    node, _ = restore_bucket(nodes, "restored", [], objects)
    assert ask(node, "/v1/topics/orders")["config"]["dedup_window_s"] == 1800


def start_with_one_early_uploader(nodes, objects):
    """Return a cluster whose first node uploads after two seconds, and a topic of each leader."""
    early = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1", "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": "2"}
    first = nodes.start("n0", **settings_of(objects), **early)
    cluster = [first, *(nodes.start(f"n{n}", first, **settings_of(objects)) for n in range(1, 4))]
    until_settled(cluster)
    slots = slot_rows(first)
    topics = [*{slots[slot_of(f"t{n}", 0)]["leader"]: f"t{n}" for n in range(100)}.values()]
    for topic in topics:
        call(first, "PUT", f"topics/{topic}", dedup_window_s=3600)
    return cluster, topics


@pytest.mark.long
def test_idle_leaders_upload_their_part_of_a_transaction(nodes, tmp_path):
    cluster, topics = start_with_one_early_uploader(nodes, objects := tmp_path / "objects")
    messages = [{"topic": topic, "payload": "whole"} for topic in topics]
    receipts = commit(cluster[0], messages, "key")
    # The first leader's window may end before the other leaders' batches.
    for topic in topics:
        assert not (producer := start_producer(cluster, 2)).send(topic, "aborted")
        assert not producer.abort()
    until_uploaded(objects, 4)
    node, summary = restore_bucket(nodes, "restored", cluster, objects)
    assert (summary["hidden_records"], summary["transactions_atomic"]) == (0, True)
    assert commit(node, messages, "key") == receipts
    assert [payloads(node, topic) for topic in topics] == [["whole"]] * 4


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_transaction_with_a_blocked_partition_is_hidden_and_can_be_retried(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    assert not start_producer(cluster, 2).send("orders", "open")
    commit_http(cluster[0], "key")
    request_upload(cluster[0])
    until_uploaded(objects, len(PARTITIONS) - 1)
    node, summary = restore_bucket(nodes, "restored", cluster, objects)
    assert (summary["hidden_records"], payloads(node, "orders")) == (len(PARTITIONS) - 1, [])
    commit_http(node, "key")
    assert payloads(node, "orders") == ["key"] * len(PARTITIONS)


def process(producer, offset, *topics):
    """Commit an input offset together with a message in each topic."""
    for topic in topics:
        assert not producer.send(topic, f"{producer.version}-{offset}")
    assert not producer.commit_offset(producer.name, "orders", offset)
    assert not producer.commit()
    producer.wait_for_state("CompleteCommit")


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_offsets_of_hidden_and_lost_transactions_are_not_restored(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    *producers, newcomer, blocker = (start_producer(cluster, version) for version in (1, 2, 2, 2))
    for offset in (1, 2):
        for producer in producers:
            process(producer, offset, "payments")
    assert not blocker.send("orders", "open")
    for producer in (*producers, newcomer):
        process(producer, 3, "orders", "payments")
        for offset in (4, 5):
            process(producer, offset, "orders")
    request_upload(cluster[0])
    until_uploaded(objects, 7)
    node, summary = restore_bucket(nodes, "restored", cluster, objects)
    assert (summary["hidden_records"], summary["rewound_offsets"]) == (3, 3)
    assert payloads(node, "payments") == ["1-1", "2-1", "1-2", "2-2"]
    reader = Transactor([kafka_port(node)])
    offsets = [reader.offset(one.name, "orders") for one in (*producers, newcomer)]
    assert offsets == [2, 2, NO_OFFSET]


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_all_keys_survive_two_bucket_restores(nodes, tmp_path, size):
    cluster, receipts = start(nodes, size, **settings_of(objects := tmp_path / "objects")), {}
    for name in ("restored", "again"):
        for _ in range(2):
            for _ in range(8):
                key = f"key-{len(receipts)}"
                receipts[key] = commit_http(cluster[-1], key)
            request_upload(cluster[0])
            until_uploaded(objects, len(receipts) * len(PARTITIONS))
        assert not any(
            key[3:4] in (b"K", b"I", b"R") for key in read_metadata(objects).subscriptions
        )
        cluster = [restore_bucket(nodes, name, cluster, objects)[0]]
        assert {key: commit_http(cluster[0], key) for key in receipts} == receipts
    assert ctl_tier(settings_of(objects), "verify").returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_a_restore_hides_no_value_that_a_full_compaction_has_kept(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    call(node := cluster[0], "PUT", "topics/state", cleanup_policy="compact")
    producer, blocker = start_producer(cluster, 2), start_producer(cluster, 2)
    assert not producer.produce("state", "old", key=b"k")
    assert not producer.commit()
    assert not blocker.send("payments", "open")
    assert not producer.produce("state", "new", key=b"k")
    for partition in PARTITIONS:
        assert not producer.send("orders", "order", partition)
    assert not producer.commit()
    path = "/v1/compactions/" + call(node, "POST", "compactions").json()["id"]
    until(lambda: "waiting for" in str(ask(node, path)))
    assert payloads(node, "state") == ["old", "new"]

    assert not blocker.commit()
    until(lambda: ask(node, path)["state"] == "completed", lambda: ask(node, path))
    assert payloads(node, "state") == ["new"]
    restored, summary = restore_bucket(nodes, "restored", cluster, objects)
    assert (summary["hidden_records"], payloads(restored, "state")) == (0, ["new"])
