"""Cancellation, acknowledged retention, dead-letter depth, rate limits and schedules on one node."""

import json
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sprawl._native import encode_batch
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.client.sync import Client
from tests.support.api import jobs, running_jobs
from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue, fail, failed_queue
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sprawlctl import ctl, ctl_at
from tests.support.polling import until
from tests.support.programs.push_receiver import Receiver, answer


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("jobs")
    with NodeProcess(folder / "data", folder / "log", {"SPRAWL_PUSH_ALLOW": "127.0.0.1"}) as node:
        node.start()
        yield node
        assert "Traceback" not in node.log.read_text()


@pytest.mark.medium
@pytest.mark.parametrize(
    "scenario",
    [
        jobs.cancel_in_every_state,
        jobs.cancel_in_one_subscription,
        jobs.remove_what_all_subscriptions_settled,
        jobs.deliver_the_backlog_by_default,
        jobs.count_unhandled_dead_letters,
        jobs.list_schedules,
        *running_jobs.SCENARIOS,
        jobs.pause_and_run_a_schedule,
    ],
)
def test_scenario(broker, scenario):
    scenario(broker, scenario.__name__)


def test_consumers_share_the_rate(broker):
    jobs.share_a_rate([broker], "rate", count=30)


@pytest.mark.medium
def test_schedule_publishes_each_occurrence(broker):
    jobs.publish_on_schedule([broker], "tick")


def test_explain_names_the_rate_limit(broker):
    queue = Queue(broker, "slow", max_rate=0.001)
    waiting = [jobs.publish(broker, "slow", "job") for _ in range(2)][1]
    assert (len(queue.pull()), queue.pull(wait_s=0.1)) == (1, [])
    (found,) = ask(broker, f"/v1/messages/{waiting}:explain")["subscriptions"]
    assert (found["state"], "max_rate" in found["reason"]) == ("waiting", True)
    queue.edit(max_rate=0)
    assert len(queue.pull()) == 1


@pytest.mark.medium
def test_cancelling_the_first_message_counts_the_expired_one_behind_it(broker):
    queue = Queue(broker, "cancel-expired")
    first = jobs.publish(broker, queue.name, "job")
    jobs.publish(broker, queue.name, "expires", ttl_s=1)
    until(lambda: ask(broker, f"/v1/topics/{queue.name}")["messages"] == 1)
    assert queue.stat("backlog") in {1, 2}
    assert jobs.cancel(broker, first)[0]
    until(lambda: (queue.stat("backlog"), queue.stat("lost")) == (0, 1), timeout_s=20)


def test_a_message_cancelled_before_any_pull_is_not_counted_as_delayed(broker):
    queue = Queue(broker, "cancel-unread")
    first, _ = (jobs.publish(broker, queue.name, "job", delay_s=3600) for _ in range(2))
    assert jobs.cancel(broker, first)[0]
    assert (queue.stat("delayed"), queue.stat("backlog")) == (1, 1)


def test_a_message_without_subscriptions_is_not_cancelled(broker):
    assert jobs.cancel(broker, jobs.publish(broker, "unread", "job")) == (False, {})


@pytest.mark.parametrize(
    ("changes", "status", "hint"),
    [
        ({"cron": None}, 400, "exactly one of cron and every_s"),
        ({"every_s": 5}, 400, "exactly one of cron and every_s"),
        ({"cron": None, "every_s": 0}, 400, "/every_s"),
        ({"cron": None, "every_s": 5, "timezone": "UTC"}, 400, "only to cron"),
        ({"cron": ""}, 400, "five fields"),
        ({"cron": "0 * * * * *"}, 400, "five fields"),
        ({"cron": "0 25 * * *"}, 400, "bad hour"),
        ({"cron": "0 0 30 2 *"}, 400, "bad day-of-month"),
        ({"cron": "0 0 */31 * MON#2"}, 400, "never matches"),
        ({"timezone": "../../etc/passwd"}, 400, "unknown time zone"),
        ({"timezone": "new york"}, 400, "such as America/New_York"),
        ({"timezone": "GMT+2"}, 400, "such as Europe/Berlin or UTC"),
        ({"cron": "0 9 * * monday"}, 400, "bad day-of-week"),
        ({"cron": "0 ² * * *"}, 400, "bad hour"),
        ({"cron": None, "every_s": 1.5}, 400, "must be an integer"),
        ({"topic": None}, 400, "/topic is required"),
        ({"topic": "jobs.*"}, 400, "topic name"),
        ({"topic": "~redrive." + "0" * 19}, 400, "reserved"),
        ({"topic": "no-dedup"}, 409, "dedup_window_s"),
        ({"payload": "a", "json": 1}, 400, "only one of"),
        ({"base64": "é"}, 400, "not valid base64"),
        ({"payload": "x" * 40_000}, 413, "limit is 32768"),
        # The size is checked before the document is parsed, and so before its other fields.
        ({"json": [[]] * 20_000, "cron": 1}, 413, "limit is 32768"),
        ({"headers": {"schedule-time": "x"}}, 400, "reserved"),
        ({"headers": {"": "sprawl-delay=5"}}, 400, "reserved"),
        ({"headers": {"a": "x" * 100_000}}, 413, "exceed"),
    ],
)
def test_invalid_schedule_is_rejected(broker, changes, status, hint):
    if status == 409:
        call(broker, "PUT", "topics/no-dedup", dedup_window_s=0)
    body = {"topic": "jobs", "cron": "0 9 * * *"} | changes
    body = {name: value for name, value in body.items() if value is not None}
    response = httpx.put(f"{broker.url}/v1/schedules/bad", json=body)
    assert (response.status_code, hint in response.text) == (status, True), response.text


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ({"cron": "0 22-2 * * sat-sun"}, {"cron": "0 22-2 * * sat-sun"}),
        ({"cron": " 0  9\t* jan mon-fri\n"}, {"cron": "0 9 * jan mon-fri"}),
        ({"cron": "@Yearly ", "timezone": " america/new york"}, {"timezone": "America/New_York"}),
        ({"every_s": 3600.0}, {"every_s": 3600}),
    ],
)
@pytest.mark.medium
def test_schedule_accepts_other_spellings(broker, given, stored):
    found = call(broker, "PUT", "schedules/spelling", topic="spelling", **given).json()
    assert found.items() >= stored.items()


def test_every_way_to_subscribe_keeps_the_backlog(broker):
    call(broker, "PUT", "topics/kept", retention={"acknowledged": True})
    jobs.publish(broker, "kept", "job")
    with Client(broker.url) as client:
        admin = client.subscriptions()
        assert admin.put("kept-put", topics=["kept"]).backlog == 1
        for name in ("kept-edit", "kept-ctl"):
            assert admin.put(name, topics=["other"]).config.from_ == "latest"
        assert admin.edit("kept-edit", topics=["other", "kept"]).backlog == 1
        assert ctl(broker, "subscription", "edit", "kept-ctl", "other", "kept").returncode == 0
        assert admin.get("kept-ctl").backlog == 1
        legacy = client.post("/subscribe", {"topics": ["kept"]})["id"]
        assert admin.get(legacy).config.from_ == "earliest"


def test_the_default_start_is_chosen_for_each_topic(broker):
    def backlog(name, *topics, **fields):
        call(broker, "PUT", f"subscriptions/{name}", topics=topics, **fields)
        return ask(broker, f"/v1/subscriptions/{name}")["backlog"]

    call(broker, "PUT", "topics/mixed.jobs", retention={"acknowledged": True})
    call(broker, "PUT", "topics/mixed.events")
    jobs.publish(broker, "mixed.jobs", "job")
    for _ in range(2):
        jobs.publish(broker, "mixed.events", "old")
    assert backlog("pattern", "mixed.>") == backlog("named", "mixed.jobs", "mixed.events") == 1
    assert backlog("explicit", "mixed.>", **{"from": "earliest"}) == 3
    assert backlog("only-events", "mixed.events") == 0
    for name, fields, expected in (("patched", {}, 1), ("patched-all", {"from": "earliest"}, 3)):
        assert backlog(name, "mixed.jobs", **fields) == 1
        for changes in ({"lease_s": 60}, {"topics": ["mixed.jobs", "mixed.events"]}):
            call(broker, "PATCH", f"subscriptions/{name}", **changes)
        assert ask(broker, f"/v1/subscriptions/{name}")["backlog"] == expected
    with Client(broker.url) as client:
        both = client.post("/subscribe", {"topics": ["mixed.jobs", "mixed.events"]})["id"]
        added = client.post("/subscribe", {"topics": ["mixed.jobs"]})["id"]
        client.post("/subscribe", {"topics": ["mixed.events"], "id": added})
        assert [client.subscriptions().get(name).backlog for name in (both, added)] == [1, 1]
    jobs.publish(broker, "mixed.events", "new")
    assert backlog("pattern", "mixed.>") == 2, "a repeated request moves nothing"


@pytest.mark.long
def test_schedule_reports_a_rejected_message_and_recovers(broker):
    call(broker, "PUT", "schedules/large", topic="large", payload="12345", every_s=1)
    call(broker, "PUT", "topics/large", max_message_bytes=1)
    until(lambda: ask(broker, "/v1/schedules/large")["error"])
    call(broker, "PUT", "topics/large", max_message_bytes=5)
    until(lambda: len(jobs.occurrences(broker, "large")) >= 4)
    assert ask(broker, "/v1/schedules/large")["error"] is None
    call(broker, "DELETE", "schedules/large")
    jobs.assert_consecutive(jobs.occurrences(broker, "large"))


@pytest.mark.long
def test_webhook_keeps_to_the_rate(broker):
    with Receiver(lambda _: answer(200)) as receiver:
        began_s = time.monotonic()
        Queue(broker, "pushed", max_rate=10, push={"url": receiver.url()}).publish(
            "x", "abcdefghijk"
        )
        until(lambda: len(receiver.requests) == 11)
    assert time.monotonic() - began_s >= 1


@pytest.mark.long
def test_depth_gauge_follows_redrives_and_expiry(broker):
    call(broker, "PUT", "topics/gauge.dead", ttl_s=20)
    queue = failed_queue(broker, "gauge", "abcdefg")
    queue.call("redrive", limit=2)
    series = 'sprawl_subscription_dead_letter_depth_messages{subscription="gauge"}'
    until(
        lambda: (
            f"{series} 5"
            in httpx.get(f"{broker.url}/metrics", headers={"Accept": "text/plain"}).text
        )
    )
    time.sleep(5)
    fail(queue, queue.take(1))
    until(lambda: queue.stat("dead_letter_depth") == 6)
    until(lambda: queue.stat("dead_letter_depth") == 1, "the first dead letters expire")


@pytest.mark.long
def test_state_survives_a_crash(start):
    node = start()
    call(node, "PUT", "schedules/tick", topic="ticks", every_s=1)
    call(node, "PUT", "topics/jobs", retention={"acknowledged": True})
    queue = Queue(node, "jobs", topics=["jobs"])
    jobs.publish(node, "jobs", "done")
    delayed = [jobs.publish(node, "jobs", name, delay_s=8) for name in ("before", "after", "kept")]
    queue.respond("ack", queue.take(1))
    assert jobs.cancel(node, delayed[0])[0]
    until(lambda: jobs.occurrences(node, "ticks"))
    node.kill()
    time.sleep(2)
    node.start()
    assert jobs.cancel(node, delayed[1])[0]
    (kept,) = queue.take(1)
    assert (kept["payload"], queue.pull(), queue.stat("lost")) == ("kept", [], 0)
    queue.respond("ack", [kept])
    until(lambda: payloads(node, "jobs") == [])
    until(lambda: len(jobs.occurrences(node, "ticks")) >= 7)
    jobs.assert_consecutive(jobs.occurrences(node, "ticks"))


@pytest.mark.long
def test_sprawlctl(broker):
    def run(*arguments, status=0):
        result = ctl(broker, *arguments, "-o", "json")
        assert result.returncode == status, result.stderr
        return json.loads(result.stdout)

    topic = run("topic", "create", "cli", "--retention-acknowledged")
    assert topic["config"]["retention"]["acknowledged"] is True
    run("subscription", "create", "cli", "cli", "--max-rate", "2.5")
    found = run("subscription", "edit", "cli", "--max-attempts", "3")
    assert (found["config"]["max_rate"], found["dead_letter_depth"]) == (2.5, 0)
    waiting = jobs.publish(broker, "cli", "job")
    assert run("message", "cancel", waiting) == [{"subscription": "cli", "result": "cancelled"}]
    assert run("message", "cancel", jobs.publish(broker, "cli-unread", "job"), status=1) == []
    created = run("schedule", "create", "cli", "cli", "[1]", "--json-payload", "--every", "1h")
    assert (created["json"], created["every_s"]) == ([1], 3_600)
    assert [one["name"] for one in run("schedule", "ls", "cli")] == ["cli"]
    assert run("schedule", "delete", "cli", "--yes") == [{"schedule": "cli", "status": "deleted"}]


@contextmanager
def running_worker(node, topic, handler, **options):
    with Client(node.url, **options) as client, ThreadPoolExecutor(1) as pool:
        worker = client.worker(topic, handler, topics=[topic])
        running = pool.submit(worker.run, handle_signals=False)
        try:
            yield
        finally:
            worker.stop()
            running.result()


@pytest.mark.long
def test_sprawlctl_request(broker):
    results = {"sum": {"n": 3}, "text": "a\x1b", "bytes": b"\xff"}
    with running_worker(broker, "rpc", lambda message: results[message.text]):
        assert ctl_at(broker.url, "request", "rpc", stdin="sum").stdout == '{"n":3}\n'
        assert ctl(broker, "request", "rpc", "text").stdout == "a\\x1b\n"
        assert ctl(broker, "request", "rpc", "bytes", "-o", "json").stdout == '{"base64":"/w=="}\n'
        failed = ctl(broker, "request", "rpc", "other")
    assert (failed.returncode, failed.stderr) == (1, "sprawlctl: KeyError: 'other'\n")
    (letter,) = until(lambda: ask(broker, "/v1/subscriptions/rpc/dead-letters")["messages"])
    assert ask(broker, f"/v1/messages/{letter['id']}:explain")["expects_reply"] is False
    late = ctl(broker, "request", "rpc", "sum", "--timeout", "2s")
    assert late.returncode == 5
    with Client(broker.url) as client:
        found = client.explain(late.stderr.split("`")[1].split()[-1])
    assert (found.expects_reply, found.subscriptions[0].state) == (True, "waiting")


@pytest.mark.long
def test_sprawlctl_encrypts_requests_and_schedules(broker, tmp_path):
    key, private, public = X25519PrivateKey.generate(), tmp_path / "private", tmp_path / "public"
    private.write_bytes(to_pem(key))
    private.chmod(0o600)
    public.write_bytes(to_pem(key.public_key()))
    encryption = Encryption(recipients=public, private_keys=private)
    request = "request", "sealed", "text", "--encrypt-to", str(public)
    assert "give both" in ctl(broker, *request).stderr
    with running_worker(broker, "sealed", lambda one: one.text.upper(), encryption=encryption):
        assert ctl(broker, *request, "--decrypt-with", str(private)).stdout == "TEXT\n"
    create = "schedule", "create", "sealed", "sealed", "-", "--every", "1h", "-o", "json"
    done = ctl_at(broker.url, *create, "--key", "k", "--encrypt-to", str(public), stdin="text")
    assert encryption.decrypt(b64decode(json.loads(done.stdout)["base64"]), "k") == b"text"
    assert "only once" in ctl(broker, *create, "-H", "a=1", "-H", "a=2").stderr
    assert "only to --cron" in ctl(broker, *create, "--timezone", "UTC").stderr


@pytest.mark.long
def test_replay_keeps_null_header_values(broker):
    queue = Queue(broker, "nulls")
    batch = encode_batch([(None, b"job", [(b"null", None), (b"empty", b"")], 0)])
    url, headers = f"{broker.url}/v1/topics/nulls/messages", "application/x-sprawl-batch"
    httpx.post(url, content=batch, headers={"Content-Type": headers}).raise_for_status()
    fail(queue, queue.take(1))
    assert ctl(broker, "dlq", "replay", "nulls", "--yes").returncode == 0
    assert queue.take(1)[0]["header_list"] == [["null", None], ["empty", ""]]
