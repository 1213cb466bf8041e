"""Return records and group offsets to Apache Kafka."""

import os

import pytest

from tests.kafka.mirror.clusters import Mirror, wait_for_copy
from tests.support.kafka.deployment import unique
from tests.support.programs.child_process import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka", "kcat"), pytest.mark.timeout(900)]

CONTENTS = "%p %T %K %k %h %S %s"


@pytest.fixture
def mirror(kafka, sprawl):
    return Mirror(kafka.address, [sprawl.nodes[0].url])


@pytest.fixture
def moved(kafka, target, mirror):
    kafka.begin(topic := kafka.create(unique("moved")), range(10)).commit_transaction()
    wait_for(lambda: kafka.watermarks(topic) == (0, 11), "the marker")
    kafka.commit(f"{topic}-early", topic, 4)
    with mirror.running("--topics", topic):
        wait_for_copy(kafka, target, topic)
    assert "is not promoted" in mirror.call("copy-back", topic, status=1)
    mirror.promote(topic)
    return topic


def test_groups_continue_in_kafka_without_a_gap_or_a_repeat(kafka, target, mirror, moved):
    target.begin(moved, [-1] * 7).abort_transaction()
    target.begin(moved, range(10, 20)).commit_transaction()
    with target.consumer(f"{moved}-late") as member:
        member.subscribe([moved])
        wait_for(lambda: member.poll(0.1))
        assert "has members in the target" in mirror.call("copy-back", moved, status=1)
    assert len(kafka.dump(moved)) == 20

    target.produce(moved, [{"value": "20", "headers": [("a", b"1"), ("a", None)]}, *range(21, 30)])
    assert target.consume(f"{moved}-late", moved, 15) == list(range(15))
    target.commit(f"{moved}-done", moved, target.watermarks(moved)[1])
    for written in (10, 0):
        (row,) = mirror.call("copy-back", moved)
        assert (row["written"], row["end_offset"]) == (written, 31)
    assert kafka.dump(moved, CONTENTS) == target.dump(moved, CONTENTS)
    kafka.produce(moved, [30])
    for group, first in (("early", 4), ("late", 15), ("done", 30)):
        assert kafka.consume(f"{moved}-{group}", moved, 31 - first) == list(range(first, 31))


def test_a_source_that_was_written_after_the_promotion_is_rejected(kafka, target, mirror, moved):
    target.produce(moved, range(10, 20))
    kafka.produce(moved, [99])
    assert "does not continue the source's records" in mirror.call("copy-back", moved, status=1)
    assert kafka.watermarks(moved) == (0, 12)


def test_a_topic_that_was_created_after_the_move_is_copied_whole(kafka, target, mirror):
    target.produce(topic := target.create(unique("later")), range(20))
    target.trim(topic, 5)
    target.commit("later", topic, 12)
    assert "does not list topic" in mirror.call("copy-back", topic, status=1)
    mirror.call("copy-back", kafka.create(topic))
    assert kafka.watermarks(topic) == (0, 15)
    assert kafka.consume("later", topic, 8) == list(range(12, 20))


@pytest.mark.parametrize("codec", ["producer", "gzip"])
def test_batches_fit_the_limit_of_the_source_topic(kafka, target, mirror, codec):
    topic = target.create(unique("limited"))
    kafka.create(topic, 1, {"max.message.bytes": 20_000, "compression.type": codec})
    target.produce(topic, [os.urandom(1000) for _ in range(2000)])
    assert mirror.call("copy-back", topic)[0]["written"] == 2000
    target.produce(topic, [b"fits", os.urandom(30_000), *(os.urandom(1000) for _ in range(2000))])
    # In the second run, the large record is the first one that is sent.
    for _ in range(2):
        error = mirror.call("copy-back", topic, status=1).splitlines()[-1]
        assert "Message size too large" in error and "max.message.bytes" in error
        assert kafka.watermarks(topic) == (0, 2001)
