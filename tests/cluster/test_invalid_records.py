"""A stored record that cannot be decoded disables only its own object."""

import json
import re
from contextlib import closing, contextmanager

import httpx
import pytest

from sprawl.delivery.state.records import ACK_KEYS_KEY, key_in_slot
from sprawl.delivery.transactions.records import key_prefix_of
from sprawl.log.checkpoint.records import load_subscriptions, subscription_states
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.support.api import jobs
from tests.support.api.calls import call, payloads, retry_unavailable
from tests.support.api.queues import Queue
from tests.support.api.tiers import to_disk
from tests.support.kafka.nodes import KafkaNodes, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.nodes.sharded import until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.parametrize("count", [1, 4])]

GARBAGE = b"\xc1\xff"


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path)) as started:
        yield started
        for node in started.all:
            assert "Traceback" not in node.log.read_text()


@contextmanager
def stored_records(node):
    """Stop a node and yield its records. Changes to them are stored."""
    to_disk(node, "healthy")
    assert node.stop() == 0
    with LogStore(node.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        records = load_subscriptions(store.state, skipped_kinds=())
        before = subscription_states(records)
        yield records
        after = subscription_states(records)
        store.state.put(after, deletes=before.keys() - after.keys())


def config_key_of(records, name):
    return next(key for key, value in records.items() if f'"name":"{name}"'.encode() in value)


def restart_and_grow(nodes, count):
    (first,) = nodes.all
    first.start()
    for at in range(1, count):
        nodes.start(f"n{at}", first)
    if count > 1:
        until_settled(nodes.all)


def test_invalid_records_are_kept_with_the_messages_that_they_protect(nodes, count):
    node = nodes.start("n0")
    healthy = Queue(node, "healthy", hold_retention=True)
    stuck = Queue(node, "stuck", hold_retention=True)
    Queue(node, "held", hold_retention=True)
    Queue(node, "shared")
    second = Queue(node, "second", topics=["shared"])
    topics = ("held", "stuck", "shared", "healthy")
    ids = {topic: [jobs.publish(node, topic, one) for one in "ab"] for topic in topics}
    stuck.respond("ack", stuck.take(1))
    with stored_records(node) as records:
        invalid = {key_in_slot(7) + bytes([kind]) * 17: GARBAGE for kind in b"onefwyKIs"}
        invalid |= {key_in_slot(7) + bytes([kind]) * 9: b"[1]" for kind in b"gpPe"}
        for name, change in (("held", {"max_attempts": -1}), ("shared", {"unknown": "SECRET"})):
            record = json.loads(records[key := config_key_of(records, name)])
            invalid[key] = json.dumps(record | {"config": record["config"] | change}).encode()
        prefix = b"p" + config_key_of(records, "stuck")[4:]
        invalid |= {key: GARBAGE for key in records if key.startswith(prefix, 3)}
        records.update(invalid | {ACK_KEYS_KEY: GARBAGE})

    node.start()
    log = node.log.read_text()
    kinds = {"ack key", "group", "group config", "offset", "pending offset", "state"}
    assert set(re.findall("invalid ([a-z ]+) record", log)) == kinds | {
        "transaction",
        "transaction index",
    }
    assert "Subscription held does not run" in log
    assert "progress record of subscription stuck" in log
    assert "SECRET" not in log
    assert stuck.pull() == []
    with stored_records(node) as records:
        assert records.items() >= invalid.items()

    restart_and_grow(nodes, count)
    for topic in ("held", "stuck"):
        call(node, "PUT", f"topics/{topic}", retention={"age_s": 1})
    for topic, queue in (("shared", second), ("healthy", healthy)):
        call(node, "PUT", f"topics/{topic}", retention={"acknowledged": True})
        queue.respond("ack", queue.take(2))
    call(node, "PUT", "topics/free", retention={"age_s": 1})
    jobs.publish(node, "free", "a")
    until(lambda: payloads(node, "healthy") == payloads(node, "free") == [], "retention runs")
    assert [payloads(node, topic) for topic in topics[:3]] == [["a", "b"]] * 3

    assert (stuck.pull(), jobs.states(node, ids["stuck"][1])) == ([], ["blocked"])
    stuck.call("seek", **{"from": "earliest"})
    stuck.respond("ack", stuck.take(2))
    url = f"{node.url}/v1/subscriptions/held"
    for request in (
        lambda: httpx.get(url, timeout=60),
        lambda: httpx.put(url, json={"topics": ["held"]}, timeout=60),
    ):
        response = retry_unavailable(request)
        assert (response.status_code, "is invalid" in response.text) == (409, True)
    for name in ("held", "shared"):
        call(node, "DELETE", f"subscriptions/{name}")
    until(lambda: not any(payloads(node, topic) for topic in topics), "the holds are released")
    Queue(node, "held", topics=["held"])


def test_an_unreadable_subscription_holds_all_topics_until_it_is_deleted(nodes, count):
    node = nodes.start("n0")
    Queue(node, "healthy")
    Queue(node, "lost")
    with stored_records(node) as records:
        records[config_key_of(records, "lost")] = GARBAGE
    restart_and_grow(nodes, count)
    call(node, "PUT", "topics/new", retention={"age_s": 1})
    jobs.publish(node, "new", "kept")
    jobs.publish(node, "healthy", "timer", ttl_s=4)
    until(lambda: payloads(node, "healthy") == [], "the retention age has passed")
    assert payloads(node, "new") == ["kept"]
    name = re.search(r"Subscription (\S+) does not run", nodes.all[-1].log.read_text())[1]
    doctor = ctl(nodes.all[-1], "doctor")
    assert doctor.returncode == 1 and f"subscription_invalid: subscription {name}" in doctor.stdout
    call(node, "DELETE", f"subscriptions/{name}")
    until(lambda: payloads(node, "new") == [], "the hold is released")
    until(lambda: "subscription_invalid" not in ctl(nodes.all[-1], "doctor").stdout)


def test_doctor_reports_the_finished_jobs_that_invalid_progress_keeps(nodes, count):
    node = nodes.start("n0")
    Queue(node, "healthy")
    stuck = Queue(node, "stuck")
    call(node, "PUT", "topics/stuck", retention={"acknowledged": True})
    for payload in "ab":
        jobs.publish(node, "stuck", payload)
    stuck.respond("ack", stuck.take(2)[1:])
    with stored_records(node) as records:
        prefix = b"p" + config_key_of(records, "stuck")[4:]
        records.update({key: GARBAGE for key in records if key.startswith(prefix, 3)})
    restart_and_grow(nodes, count)

    def report(status):
        printed = ctl(nodes.all[-1], "doctor").stdout
        return re.search(rf"retention +{status}", printed) and printed

    printed = until(lambda: report("warning"), interval_s=2)
    assert "the finished jobs of topic stuck partition 0 cannot be removed" in printed
    assert "progress is invalid; replace it with: sprawlctl subscription seek" in printed
    stuck.call("seek", **{"from": "latest"})
    until(lambda: payloads(node, "stuck") == [] and report("ok"), interval_s=1)


def test_a_transaction_with_an_invalid_record_stays_open_until_an_admin_aborts_it(nodes, count):
    node = nodes.start("n0")
    Queue(node, "healthy")
    for name in ("invalid", "orphan"):
        call(node, "PUT", f"topics/{name}", partitions=1)
        assert not Transactor([kafka_port(node)], name=name).started().send(name, "a")
    with stored_records(node) as records:
        records[next(key for key in records if key_prefix_of("invalid") in key)] = GARBAGE
        del records[next(key for key in records if key_prefix_of("orphan") in key)]
    restart_and_grow(nodes, count)
    producer = Transactor(map(kafka_port, nodes.all), name="invalid")
    assert producer.read("orphan") == []
    assert producer.fetch("invalid").last_stable_offset == 0
    command = re.search("`sprawlctl (transaction .+)`", node.log.read_text())[1]
    done = ctl(nodes.all[-1], *command.split(), "--yes")
    assert done.returncode == 0, done.stderr
    assert producer.read("invalid") == []
    assert not producer.started().send("invalid", "b")
    assert not producer.commit()
    assert producer.read("invalid") == ["b"]
