"""Workers, consumer counts and the diagnosis of stuck subscriptions, on one node and on four."""

import json
from contextlib import closing

import httpx
import pytest
from websockets.sync.client import connect

from sprawl._native import slot_of
from tests.support.api.calls import ask, call, store
from tests.support.api.queues import Queue
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until
from tests.support.programs.push_receiver import Receiver

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=[1, 4])
def node(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("diagnosis"), no_failover=True)) as nodes:
        cluster = start_sharded(
            nodes,
            request.param,
            "fast-diagnosis",
            SPRAWL_ENABLE_AI="false",
            SPRAWL_PUSH_ALLOW="127.0.0.1",
        )
        yield cluster[-1]
        for one in cluster:
            assert "Traceback" not in one.log.read_text()


class Jobs(Queue):
    """A subscription whose owner, in a cluster, is not ``node`` and does not store the topic."""

    def __init__(self, node, prefix, topic_config=None, **config):
        rows = slot_rows(node)
        names = [f"{prefix}-{number}" for number in range(200)]
        name = min(names, key=lambda one: rows[slot_of(one, 0)]["leader"] == node.name)
        owner = rows[slot_of(name, 0)]["leader"]
        self.topic = min(names, key=lambda one: owner in rows[slot_of(one, 0)]["replicas"])
        call(node, "PUT", f"topics/{self.topic}", **(topic_config or {}))
        super().__init__(node, name, **{"topics": [self.topic], "lease_s": 600, **config})

    def add(self, keys, headers=()):
        for key in keys:
            store(self.node, self.topic, "job", headers={"Sprawl-Key": key, **dict(headers)})

    def send(self, worker, verb, **body):
        url, headers = f"{self.node.url}{self.path}:{verb}", {"Worker-Name": worker}
        response = httpx.post(url, json=body, headers=headers, timeout=60).raise_for_status()
        assert "sprawl-warning" not in response.headers
        return response.json()

    def lease(self, worker, **body):
        return self.send(worker, "pull", max=1, wait_s=30, **body)["messages"][0]

    def workers(self):
        listed = ask(self.node, f"{self.path}/workers")["workers"]
        return {one["name"]: (one["state"], [m["id"] for m in one["messages"]]) for one in listed}


def warnings(node):
    found, token = [], ""
    while token is not None:
        page = ask(node, f"/v1/diagnoses?page_token={token}")
        found += page["diagnoses"]
        token = page["next_page_token"]
    names = [one["subscription"] for one in found]
    assert names == sorted(set(names))
    return dict(zip(names, found, strict=True))


def await_warning(queue, code, step=lambda: None):
    def current():
        step()
        found = queue.stat("diagnosis")
        return found and (found["code"], found["severity"]) == (code, "warning") and found

    return until(current, lambda: str(ask(queue.node, queue.path)))


def test_busy_workers_are_listed_with_their_messages_and_count_as_consumers(node):
    queue = Jobs(node, "busy")
    queue.add("abcd")
    first, second, third = (queue.lease(name) for name in ("web-1", "web-1", b"caf\xe9"))
    (unnamed,) = queue.take(1)
    assert queue.workers() == {
        "web-1": ("busy", [first["id"], second["id"]]),
        "caf?": ("busy", [third["id"]]),
        "127.0.0.1": ("busy", [unnamed["id"]]),
    }
    assert queue.stat("consumers") == 3
    queue.respond("ack", [first, third, unnamed])
    assert (queue.workers()["caf?"], queue.stat("consumers")) == (("absent", []), 1)
    assert second["id"] in ctl(node, "subscription", "workers", queue.name).stdout


def test_worker_keeps_its_job_through_an_edit(node):
    queue = Jobs(node, "edited")
    queue.add("a")
    job = queue.lease("web-1")
    queue.edit(max_attempts=3)
    assert queue.send("web-1", "extend", ack_ids=[job["ack_id"]]) == {"results": ["ok"]}
    assert queue.workers() == {"web-1": ("busy", [job["id"]])}
    assert queue.stat("consumers") == 1


def test_streams_and_websockets_are_workers(node):
    queue = Jobs(node, "streamed")
    url = f"{node.url}{queue.path}:pull"
    headers = {"Accept": "application/x-ndjson", "Worker-Name": "stream"}
    with (
        httpx.stream("GET", url, headers=headers, timeout=60) as stream,
        connect(url.replace("http", "ws"), additional_headers={"Worker-Name": "socket"}),
    ):
        queue.add("a")
        lines = map(json.loads, stream.iter_lines())
        job = next(line for line in lines if "id" in line)
        assert queue.workers() == {"stream": ("busy", [job["id"]]), "socket": ("idle", [])}
        assert queue.stat("consumers") == 2
    until(lambda: queue.stat("consumers") == 0)


def test_retry_that_blocks_a_key_is_diagnosed_listed_and_promoted(node):
    queue = Jobs(node, "retry", retry=[3_600])
    queue.add("aaaa")
    job = queue.lease("web-1")
    queue.respond("nack", [job], reason="card\ndeclined \x1b[2J")
    found = await_warning(queue, "retry_blocks_key")
    sentence = f"Message {job['id']} blocks 3 messages with the same key"
    assert sentence in found["detail"] and "card declined" in found["detail"]

    doctor, shown = ctl(node, "doctor"), ctl(node, "subscription", "show", queue.name).stdout
    assert doctor.returncode == 0, doctor.stdout
    for text in (doctor.stdout, shown):
        assert sentence in text and found["action"] in text and "\x1b" not in text
    rows = [line.split() for line in shown.splitlines()]
    assert all(row in rows for row in (["waiting", "0"], ["delayed", "1"], ["blocked", "3"]))
    as_json = json.loads(ctl(node, "subscription", "show", queue.name, "-o", "json").stdout)
    assert (as_json["waiting"], as_json["delayed"], as_json["blocked"]) == (0, 1, 3)
    listed = ctl(node, "subscription", "messages", queue.name, "--state", "delayed", "-o", "raw")
    assert listed.stdout.split() == [job["id"]]

    remedy = found["action"].partition("sprawlctl ")[2].split()
    assert [ctl(node, *remedy).returncode for _ in range(2)] == [0, 1]
    assert queue.lease("web-1")["id"] == job["id"]
    assert queue.name not in warnings(node)


@pytest.mark.parametrize("keys", ["aaa", "abc"])
def test_hung_handler_is_found_although_its_lease_is_extended(node, keys):
    queue = Jobs(node, f"hung-{keys}", lease_s=1)
    queue.add(keys)
    job = queue.lease("web-1", lease_s=600)
    found = await_warning(
        queue, "handler_stuck", lambda: queue.respond("extend", [job], lease_s=600)
    )
    assert f"Worker web-1 has held message {job['id']}" in found["detail"]
    assert "2 messages behind" in found["detail"]


def test_seven_of_eight_handlers_hang(node):
    queue = Jobs(node, "mostly-hung", lease_s=1)
    queue.add("abcdefg")
    for _ in range(7):
        queue.lease("web-1", lease_s=600)

    def run_one_job():
        queue.add("h")
        queue.respond("ack", [queue.lease("web-1", lease_s=600)])

    until(lambda: "7 of 7 leases" in await_warning(queue, "handler_stuck", run_one_job)["detail"])


def test_queue_that_was_created_after_its_jobs(node):
    for _ in range(3):
        store(node, "thumbnails", "job")
    queue = Queue(node, "resizer", topics=["thumbnails"], **{"from": "latest"})
    found = await_warning(queue, "messages_skipped")
    assert "the 3 messages" in found["detail"] and found["detail"] in ctl(node, "doctor").stdout
    assert ctl(node, *found["action"].partition("sprawlctl ")[2].split()).returncode == 0
    queue.respond("ack", queue.take(3))
    assert queue.stat("diagnosis") is None


def test_missing_worker_and_pause(node):
    queue = Jobs(node, "unattended")
    queue.add("ab")
    assert "2 messages waiting" in await_warning(queue, "no_worker")["detail"]
    assert warnings(node)[queue.name]["code"] == "no_worker"
    assert "no_worker" in ctl(node, "subscription", "ls").stdout
    queue.call("pause")
    await_warning(queue, "paused")
    queue.call("resume")
    queue.respond("ack", queue.take(2))
    assert queue.stat("diagnosis") is None


def test_misspelt_topic_of_a_subscription(node):
    queue = Queue(node, "mailer", topics=["emials"], **{"from": "latest"})
    found = queue.stat("diagnosis")
    assert (found["code"], found["severity"]) == ("topic_not_found", "info")
    store(node, "emails", "hello")
    remedy = await_warning(queue, "topic_misspelled")["action"].partition("sprawlctl ")[2]
    assert ctl(node, *remedy.split()).returncode == 0
    assert queue.take(1)[0]["payload"] == "hello"


def test_misspelt_topic_of_a_publisher(node):
    queue = Queue(node, "invoices")
    store(node, "invoice", "hello")
    assert "has never had a message" in await_warning(queue, "topic_misspelled")["detail"]


def test_expiring_leases(node):
    queue = Jobs(node, "crashing", max_attempts=0)
    queue.add("a")
    await_warning(queue, "leases_expiring", lambda: queue.lease("web-1", lease_s=1))


def test_failing_handler(node):
    queue = Jobs(node, "failing", max_attempts=0, retry=[0])
    queue.add("abcde")
    await_warning(queue, "deliveries_failing", lambda: queue.respond("nack", queue.take(5)))
    queue.respond("ack", queue.take(5))
    until(lambda: queue.stat("diagnosis") is None)


def test_lost_messages(node):
    queue = Jobs(node, "expiring", {"ttl_s": 1})
    queue.add("ab")
    until(lambda: "2 messages" in await_warning(queue, "messages_lost")["detail"])


def test_rejected_dead_letters(node):
    call(node, "PUT", "topics/keyed-letters", cleanup_policy="compact")
    queue = Jobs(node, "rejected", dead_letter="keyed-letters")
    store(node, queue.topic, "without a key")
    queue.respond("term", queue.take(1))
    await_warning(queue, "dead_letters_rejected")


def test_failing_webhook(node):
    with Receiver(lambda _: b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n") as receiver:
        queue = Jobs(node, "hook", push={"url": receiver.url()}, retry=[0], lease_s=30)
        queue.add("a")
        await_warning(queue, "webhook_failing")
        call(node, "DELETE", f"subscriptions/{queue.name}")


def test_healthy_subscriptions_have_no_warning(node):
    Jobs(node, "healthy-empty")
    Jobs(node, "healthy-paused").call("pause")
    Jobs(node, "healthy-delayed").add("ab", {"Sprawl-Delay": "1h"})
    Jobs(node, "healthy-temporary", idle_expiry_s=600).add("ab")
    Jobs(node, "healthy-filtered", filter={"headers": {"kind": "rare"}}).add("ab")
    busy = Jobs(node, "healthy-busy")
    busy.add("aab")
    busy.lease("web-1")
    slow = Jobs(node, "healthy-slow", lease_s=1)
    slow.add("a")
    slow.lease("web-1", lease_s=600)
    retrying = Jobs(node, "healthy-retrying", retry=[3_600])
    retrying.add("a")
    retrying.respond("nack", retrying.take(1))
    for used, unused in (("user.maria", "user.mario"), ("jobs.us", "jobs.uk"), ("t.1", "t.2")):
        store(node, used, "hello")
        Queue(node, f"reader-{used}", topics=[used])
        for topic in (used, unused):
            Queue(node, f"healthy-{topic}", topics=[topic], **{"from": "latest"})
    # Once this one warns, all thresholds have passed for the others.
    control = Jobs(node, "control")
    control.add("a")
    await_warning(control, "no_worker")
    assert [one for name, one in warnings(node).items() if name.startswith("healthy")] == []


def test_pages_list_every_warning_once(node):
    store(node, "fanout", "hello")
    names = {Queue(node, f"paged-{number}", topics=["fanout"]).name for number in range(100)}
    until(lambda: names <= warnings(node).keys())
    rows = json.loads(ctl(node, "doctor", "-o", "json").stdout)
    assert names <= {row.get("subscription") for row in rows}
    assert ctl(node, "doctor").stdout.count("WARNING no_worker") == 11
