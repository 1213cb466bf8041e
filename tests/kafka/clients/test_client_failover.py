"""Kill leaders and coordinators under an idempotent producer and a group of three consumers."""

import itertools
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import pytest

from sprawl.client.sync import Client
from tests.kafka.clients.drivers import clients, parse_receipts
from tests.kafka.clients.records import Consumed, Record
from tests.kafka.clients.scenarios import NOW_MS, by_key
from tests.support.kafka.brokers import (
    bootstrap_servers,
    committed_offsets,
    coordinator_of,
    create_topic,
    kafka_cluster,
)
from tests.support.programs.child_process import wait_for

TOPIC, GROUP, PARTITIONS = "ledger", "readers", 6


@contextmanager
def feeding(producer):
    """Send numbered records in the background, and yield the growing list of them."""
    sent, stop = [], threading.Event()

    def feed():
        while not stop.wait(0.004):
            sent.append(Record(NOW_MS, b"key-%d" % (len(sent) % 50), b"%d" % len(sent)))
            with suppress(BrokenPipeError):  # The test reports the producer's exit status.
                producer.process.stdin.write(sent[-1].encode())

    thread = threading.Thread(target=feed)
    thread.start()
    try:
        yield sent
    except BaseException:
        producer.kill()  # The thread may be blocked on a full pipe.
        raise
    finally:
        stop.set()
        thread.join()


def wait_for_delivery(producer, members, count):
    """Wait until the group has received the first ``count`` records."""
    expected = {b"%d" % number for number in range(count)}

    def is_delivered():
        assert not producer.process.poll(), "the producer failed"
        return expected <= {line.split()[-1] for member in members for line in member.lines()}

    wait_for(is_delivered, f"the first {count} records")


@pytest.mark.long
@pytest.mark.timeout(900)
@clients("java", "confluent", "aiokafka", "franz-go")
def test_no_record_is_lost_duplicated_or_reordered(client, tmp_path):
    with kafka_cluster(tmp_path, 3) as cluster, ExitStack() as stack:
        brokers = bootstrap_servers(cluster)
        create_topic(brokers, TOPIC, PARTITIONS)
        # This group never commits again, so it would reveal offsets lost in a failover.
        create_topic(brokers, "idle", 1)
        client.produce(brokers, "idle", [Record(NOW_MS, b"key", b"value")] * 7)
        client.consume(brokers, "idle", "idle", 7)

        members = [
            stack.enter_context(client.start("consume", brokers, TOPIC, GROUP, 10**9))
            for _ in range(3)
        ]
        producer = stack.enter_context(
            client.start("produce", brokers, TOPIC, "default", "idempotent")
        )
        with feeding(producer) as sent:
            wait_for(lambda: all(member.lines() for member in members), "three active members")
            remaining = list(cluster.nodes)
            while remaining:
                coordinator = coordinator_of(cluster, GROUP)
                victim = coordinator if coordinator in remaining else remaining[0]
                remaining.remove(victim)
                victim.kill()
                wait_for_delivery(producer, members, len(sent) + 500)
                assert committed_offsets(brokers, "idle", "idle") == {0: 7}
                victim.start()
                wait_for_delivery(producer, members, len(sent) + 500)
        receipts = parse_receipts(producer.finish())
        wait_for_delivery(producer, members, len(sent))

        log = client.consume(brokers, TOPIC, "audit", len(sent))
        assert by_key(one.record for one in log) == by_key(sent)
        assert receipts == {(one.partition, one.offset) for one in log}
        with Client(cluster.urls) as http:
            stored = Counter(message.text.encode() for message in http.read(TOPIC, follow=False))
        assert stored == Counter(record.value for record in sent)
        # A rebalance can redeliver records, but only ones that are in the log at the same offsets.
        delivered = itertools.chain.from_iterable(member.lines() for member in members)
        assert set(map(Consumed.decode, delivered)) == set(log)
        ends = {one.partition: one.offset + 1 for one in log}
        wait_for(lambda: committed_offsets(brokers, GROUP, TOPIC) == ends, "the final commits")
