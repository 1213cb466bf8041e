"""Write and check Kafka and HTTP transactions that are committed, aborted and open.

Each transaction writes its name to every partition of the topic ``ledger``. Each Kafka transaction
also commits an offset for the group of the same name.
"""

from urllib.parse import quote

from sprawl.kafka.errors import ErrorCode
from tests.compat.cases import DEADLINE_S, call, pull, read
from tests.compat.deployment import assert_matches
from tests.support.api.transactions import commit, send
from tests.support.kafka.nodes import kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.polling import until

_TOPIC, _PARTITIONS = "ledger", range(4)
_OFFSET, _NO_OFFSET = 1, -1
_COMMITTED = ["kafka-committed", "http-committed"]
# The transaction version of each open Kafka transaction.
_OPEN = {"kafka-open-v1": 1, "kafka-open-v2": 2}
# Committed after the open transactions began, so readers get it only when they end.
_BLOCKED = "http-blocked"


def _messages(name):
    return [{"topic": _TOPIC, "partition": one, "payload": name} for one in _PARTITIONS]


def _producer(nodes, name):
    return Transactor(map(kafka_port, nodes), _OPEN.get(name, 2), name=name, timeout_s=DEADLINE_S)


def _in_progress(node):
    listed = call(node, "GET", "/v1/transactions")["transactions"]
    return sorted(one["id"] for one in listed)


def _path(transactional_id):
    return f"/v1/transactions/{quote(transactional_id, safe='')}"


def _begin_kafka(nodes, name):
    producer = _producer(nodes, name).started()
    for partition in _PARTITIONS:
        assert not producer.send(_TOPIC, name, partition)
    assert not producer.commit_offset(name, _TOPIC, _OFFSET)
    return producer


def _begin_http(node, name):
    """Send a transaction whose commit ``release_node.py`` drops, and return its id."""
    until(lambda: not _in_progress(node))
    assert "dropped by hook" in send(node, _messages(name), name).text
    (transactional_id,) = _in_progress(node)
    return transactional_id


def write_ended(nodes):
    """Commit and abort transactions, and return what the checks expect."""
    node = nodes[0]
    config = {"partitions": len(_PARTITIONS), "dedup_window_s": DEADLINE_S}
    call(node, "PUT", f"/v1/topics/{_TOPIC}", config)
    call(node, "PUT", "/v1/subscriptions/auditor", {"topics": [_TOPIC], "from": "earliest"})
    assert not _begin_kafka(nodes, "kafka-committed").commit()
    assert not _begin_kafka(nodes, "kafka-aborted").abort()
    call(node, "POST", f"{_path(_begin_http(node, 'http-aborted'))}:abort")
    receipts = commit(node, _messages("http-committed"), "http-committed")
    until(lambda: not _in_progress(node))
    return {"receipts": receipts, "messages": read(node, _TOPIC)[0]}


def write_open(nodes):
    """Leave transactions open, and return what the checks expect. They block later uploads."""
    node = nodes[0]
    http_id = _begin_http(node, "http-open")
    producers = {name: _begin_kafka(nodes, name).producer for name in _OPEN}
    commit(node, _messages(_BLOCKED), _BLOCKED)
    details = {one: call(node, "GET", _path(one)) for one in (http_id, *_OPEN)}
    for one in details.values():
        del one["age_s"], one["coordinator"]
    return {"producers": producers, "open": details}


def _assert_visible(nodes, names):
    """Check that Kafka, HTTP and subscription readers get exactly these transactions."""
    for partition in _PARTITIONS:
        assert _producer(nodes, "reader").read(_TOPIC, partition) == names
    node, payloads = nodes[-1], names * len(_PARTITIONS)
    until(lambda: [one["payload"] for one in read(node, _TOPIC)[0]] == payloads)
    delivered = pull(node, len(payloads), "auditor")
    assert sorted(one["payload"] for one in delivered) == sorted(payloads)
    assert not call(node, "POST", "/v1/subscriptions/auditor:pull", {})["messages"]


def _resume(nodes, name, expected):
    producer = _producer(nodes, name)
    producer.producer = tuple(expected["producers"][name])
    return producer


def check_messages(node, expected):
    """Check that a read returns only what was committed before the open transactions began."""
    messages = read(node, _TOPIC, allow_gaps=True)[0]
    assert [one["payload"] for one in messages] == _COMMITTED * len(_PARTITIONS)
    assert_matches(messages, expected["messages"], _TOPIC)


def check_ended(nodes, expected):
    """Check the outcomes, offsets and receipts of the transactions that had ended."""
    for name, state, offset in (
        ("kafka-committed", "CompleteCommit", _OFFSET),
        ("kafka-aborted", "CompleteAbort", _NO_OFFSET),
    ):
        producer = _producer(nodes, name)
        assert producer.describe().transaction_state == state
        assert producer.offset(name, _TOPIC) == offset
    receipts = commit(nodes[-1], _messages("http-committed"), "http-committed")
    assert_matches(receipts, expected["receipts"], "receipts")
    conflict = send(nodes[-1], _messages("other"), "http-committed")
    assert conflict.json()["code"] == "idempotency_conflict"


def check_open_can_commit(nodes, expected):
    """Check that the open transactions still block readers, and then complete them."""
    node = nodes[-1]
    for transactional_id, details in expected["open"].items():
        assert_matches(call(node, "GET", _path(transactional_id)), details, transactional_id)
    check_messages(node, expected)
    for name in _OPEN:
        producer = _resume(nodes, name, expected)
        assert producer.offset(name, _TOPIC) == ErrorCode.unstable_offset_commit
        # This repeats the first sequence number, so it stores nothing.
        assert not producer.produce(_TOPIC, name)
        assert not producer.commit()
        producer.wait_for_state("CompleteCommit")
        assert producer.offset(name, _TOPIC) == _OFFSET
    check_messages(node, expected)
    # The retry aborts the open attempt.
    commit(node, _messages("http-open"), "http-open")
    _assert_visible(nodes, [*_COMMITTED, *_OPEN, _BLOCKED, "http-open"])


def check_open_are_hidden(nodes):
    """Check that readers skip the open transactions after a timeout or a restore."""
    _assert_visible(nodes, [*_COMMITTED, _BLOCKED])


def check_open_cannot_commit(nodes, expected):
    """Check that the coordinators have aborted the open transactions and their offsets."""
    for name in _OPEN:
        producer = _resume(nodes, name, expected)
        assert producer.commit() != ErrorCode.none
        until(lambda one=producer: one.offset(one.name, _TOPIC) == _NO_OFFSET)
    until(lambda: not _in_progress(nodes[-1]))
