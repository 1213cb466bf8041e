"""Write and check the kinds of stored state that 0.2.0 added.

These are compacted and purged topics, delayed messages, redriven dead letters and Kafka groups.
"""

import time

from confluent_kafka import Consumer, Producer, TopicPartition

from sprawl._native import encode_batch
from sprawl.system.clock import SECOND_NS, SystemClock
from tests.compat.cases import call, pull, read
from tests.compat.deployment import assert_matches
from tests.support.kafka.brokers import committed_offsets
from tests.support.polling import until

_LONG_DELAY_S = 365 * 86_400
_OFFSETS = {0: 2, 1: 1}


def _publish(node, topic, *payloads, **headers):
    for payload in payloads:
        call(node, "POST", f"/v1/topics/{topic}/messages", content=payload, headers=headers)


def _subscribe(node, name, topic):
    call(node, "PUT", f"/v1/topics/{topic}", {})
    call(node, "PUT", f"/v1/subscriptions/{name}", {"topics": [topic], "from": "earliest"})


def _broker(node):
    return f"127.0.0.1:{node.settings['SPRAWL_KAFKA_PORT']}"


def _write_changelog(node):
    call(node, "PUT", "/v1/topics/state", {"partitions": 4, "cleanup_policy": "compact"})
    headers = {"Content-Type": "application/x-sprawl-batch"}
    for version in range(3):
        for partition in range(4):
            values = [b"%d" % version * 500] * 29 + [None if version == 2 else b"deleted later"]
            records = [(b"%d-%d" % (partition, at), one, None, 1) for at, one in enumerate(values)]
            path = f"/v1/topics/state/messages?partition={partition}"
            call(node, "POST", path, content=encode_batch(records, 0, None), headers=headers)


def _write_dead_letters(node):
    """Leave one message each pending, dead-lettered, redriven and discarded."""
    _subscribe(node, "mail", "jobs")
    _publish(node, "jobs", "redriven", "discarded", "dead")
    path = "/v1/subscriptions/mail"
    messages = {message["payload"]: message for message in pull(node, 3, "mail")}
    body = {"ack_ids": [message["ack_id"] for message in messages.values()], "reason": "no disk"}
    call(node, "POST", f"{path}:term", body)
    until(lambda: len(_dead_letters(node)) == 3)
    for verb, payload in (("redrive", "redriven"), ("purge-dead-letters", "discarded")):
        call(node, "POST", f"{path}:{verb}", {"filter": {"ids": [messages[payload]["id"]]}})
        until(lambda: call(node, "GET", f"{path}:redrive")["state"] == "done")
    _publish(node, "jobs", "pending")


def _write_through_kafka(node):
    call(node, "PUT", "/v1/topics/clicks", {"partitions": 2, "partitioner": "murmur2"})
    config = {"bootstrap.servers": _broker(node)}
    producer = Producer(config | {"enable.idempotence": True, "compression.type": "zstd"})
    for number in range(6):
        producer.produce("clicks", f"click {number}", "user", number % 2, headers={"page": "home"})
    assert producer.flush(60) == 0
    consumer = Consumer(config | {"group.id": "analytics"})
    offsets = [TopicPartition("clicks", *entry) for entry in _OFFSETS.items()]
    consumer.commit(offsets=offsets, asynchronous=False)
    consumer.close()


def _dead_letters(node):
    return call(node, "GET", "/v1/subscriptions/mail/dead-letters")["messages"]


def table_of(node):
    """Return the latest value of each key of the compacted topic that is not deleted."""
    latest = {message["key"]: message for message in read(node, "state", allow_gaps=True)[0]}
    return {key: one["payload"] for key, one in latest.items() if not one.get("tombstone")}


def write_features(node):
    """Store the state and return what ``check_features`` expects."""
    _write_changelog(node)
    _write_dead_letters(node)
    _write_through_kafka(node)
    _publish(node, "purged", "a", "b", "c")
    call(node, "POST", "/v1/topics/purged:purge")
    _publish(node, "purged", "kept")
    _subscribe(node, "timer", "reminders")
    _publish(node, "reminders", "next year", **{"Sprawl-Delay": f"{_LONG_DELAY_S}s"})
    _publish(node, "reminders", "now")
    (message,) = pull(node, 1, "timer")
    call(node, "POST", "/v1/subscriptions/timer:ack", {"ack_ids": [message["ack_id"]]})
    _publish(node, "reminders", "soon", **{"Sprawl-Delay": "1s"})
    return {
        "table": table_of(node),
        "messages": {topic: read(node, topic)[0] for topic in ("clicks", "purged", "reminders")},
        "dead_letters": _dead_letters(node),
        "due_s": time.time() + _LONG_DELAY_S,
    }


def check_messages(node, expected):
    assert table_of(node) == expected["table"]
    for topic, messages in expected["messages"].items():
        assert_matches(read(node, topic, allow_gaps=True)[0], messages, topic)


def check_features(node, expected):
    """Check the messages and the consumers' state. This leases the pending messages."""
    check_messages(node, expected)
    assert_matches(_dead_letters(node), expected["dead_letters"], "dead letters")
    assert {message["payload"] for message in pull(node, 2, "mail")} == {"pending", "redriven"}
    assert committed_offsets(_broker(node), "analytics", "clicks") == _OFFSETS
    if SystemClock.now_ns() / SECOND_NS < expected["due_s"] - 86_400:
        assert [message["payload"] for message in pull(node, 1, "timer")] == ["soon"]
        for name in ("mail", "timer"):
            assert not call(node, "POST", f"/v1/subscriptions/{name}:pull", {})["messages"]
