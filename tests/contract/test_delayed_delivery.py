"""Delayed delivery on a real node: every way to publish and consume, crashes and tier moves."""

import json
import time
from functools import partial

import httpx
import pytest
from websockets.sync.client import connect

from tests.models.batch import decode
from tests.support.api.delays import DELAY_S, HOUR_S, after, broker, labeled, receive
from tests.support.api.queues import Queue
from tests.support.api.tiers import WAIT_S, ask, offsets, post, put, to_disk
from tests.support.cloud import servers
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Receiver

__all__ = ["broker"]  # fixtures

BATCH = {"Content-Type": "application/vnd.sprawl.messages+json"}


def send(queue, headers, query="", **body):
    url = f"{queue.node.url}/v1/topics/{queue.name}/messages{query}"
    return httpx.post(url, headers=headers, timeout=WAIT_S, **body)


def test_every_publish_format_delays_without_blocking_its_key(broker):
    queue = Queue(broker, "formats", max_in_flight=1)
    for text, delay_s in (("late", HOUR_S), ("soon", DELAY_S)):
        at = after(delay_s).isoformat()
        for header, field in (("Sprawl-Delay", {"delay_s": delay_s}), ("Sprawl-At", {"at": at})):
            message = {"payload": text, "key": "a", **labeled(**field)}
            ((name, value),) = message["headers"].items()
            send(
                queue,
                {header: value, f"Sprawl-Header-{name}": value, "Sprawl-Key": "a"},
                content=text,
            )
            send(queue, BATCH, json={"messages": [message]})
            send(queue, BATCH, "?atomic=true", json={"messages": [message]})
            queue.publish(text, **labeled(**field))
            with connect(f"ws://127.0.0.1:{broker.port}/v1/topics/formats/messages") as socket:
                socket.send(json.dumps({"publish": message}))
                assert any("receipt" in json.loads(frame) for frame in socket)
    queue.publish("now")
    assert len(offsets(broker, "formats")) == 21
    assert sorted(receive(queue, 11)) == ["now", *["soon"] * 10]
    assert (queue.pull(), queue.stat("delayed"), queue.stat("backlog")) == ([], 10, 10)


@pytest.mark.parametrize("prefix", ["", "@", "time:"])
def test_a_due_time_may_have_a_prefix(broker, prefix):
    queue = Queue(broker, f"prefix{len(prefix)}")
    at = after(HOUR_S).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    send(queue, {"Sprawl-At": prefix + at}, content="header").raise_for_status()
    send(queue, BATCH, json={"messages": [{"payload": "field", "at": prefix + at}]})
    stored = httpx.get(f"{broker.url}/v1/topics/{queue.name}/messages").json()["messages"]
    assert [message["at"] for message in stored] == [at, at]
    assert queue.pull() == []


def test_past_times_and_other_headers_do_not_delay(broker):
    queue = Queue(broker, "past")
    queue.publish("0", at="2020-01-01T00:00:00Z")
    queue.publish("1", delay_s=0, headers={"sprawl-delay": "1h"})
    post(broker, "/publish", {"topic": "past", "payload": "2", "key": "a"})
    for expected in "012":
        (message,) = queue.pull(max=9)
        assert message["payload"] == expected
        queue.respond("ack", [message])


@pytest.mark.parametrize(
    ("topic", "headers", "detail"),
    [
        ({}, {"Sprawl-Delay": "soon"}, "expected seconds or a duration"),
        ({}, {"Sprawl-Delay": "nan"}, "expected seconds or a duration"),
        ({}, {"Sprawl-Delay": "1e99"}, "delay_s_max"),
        ({}, {"Sprawl-At": "9999-01-01T00:00:00Z"}, "delay_s_max"),
        ({}, {"Sprawl-Delay": "1", "Sprawl-At": "2020-01-01"}, "not several"),
        ({}, {"Sprawl-Delay": "1m", "Sprawl-TTL": "60"}, "message's TTL of 60 s"),
        ({}, {"Sprawl-Delay": "1", **BATCH}, "applies to a single message"),
        ({"ttl_s": 60}, {"Sprawl-Delay": "2m"}, "topic's TTL of 60 s"),
        ({"retention": {"age_s": 60}}, {"Sprawl-Delay": "2m"}, "retention age of 60 s"),
    ],
)
def test_an_undeliverable_delay_is_rejected(broker, topic, headers, detail):
    queue = Queue(broker, "-".join(["rejected", *topic]))
    put(broker, queue.name, **topic)
    problem = send(queue, headers, content="x").json()
    assert problem["code"] == "invalid_header" and detail in problem["detail"]
    assert offsets(broker, queue.name) == []


def test_an_invalid_delay_fails_only_its_message(broker):
    bad = [{"delay_s": -1}, {"delay_s": "5"}, {"delay_s": 5, "ttl_s": 5}, {"at": 5}]
    bad.append({"delay_s": 5, "at": "2020-01-01"})
    messages = [{"payload": "x", **fields} for fields in [*bad, {"delay_s": 5}]]
    results = send(Queue(broker, "fields"), BATCH, json={"messages": messages}).json()["results"]
    assert [result.get("code") for result in results] == [*["invalid_member"] * len(bad), None]


def test_a_retried_publish_is_a_duplicate(broker):
    queue, headers = Queue(broker, "retried"), {"Sprawl-Delay": "1h", "Idempotency-Key": "k"}
    assert [send(queue, headers, content="x").status_code for _ in range(2)] == [201, 200]


def test_streams_and_webhooks_wake_when_a_message_is_due(broker):
    queue, arrivals = Queue(broker, "woken"), []
    with (
        Receiver(lambda _: arrivals.append(time.time()) or OK) as receiver,
        httpx.stream(
            "GET",
            f"{broker.url}{queue.path}:pull",
            headers={"Accept": "text/event-stream"},
            timeout=WAIT_S,
        ) as stream,
    ):
        Queue(broker, "pushed", topics=["woken"], push={"url": receiver.url()})
        due_s = time.time() + DELAY_S
        queue.publish("late", delay_s=HOUR_S)
        queue.publish("soon", delay_s=DELAY_S)
        line = next(line for line in stream.iter_lines() if "ack_id" in line)
        assert "soon" in line and time.time() >= due_s
        until(lambda: arrivals, "the webhook is called")
        assert receiver.texts == ["soon"] and arrivals[0] >= due_s


def test_stats_and_explain_report_a_delay_before_and_after_a_pull(broker):
    queue = Queue(broker, "explained")
    queue.publish("first")
    receipt = send(queue, {"Sprawl-Delay": "1h", "Sprawl-Key": "a"}, content="x").json()
    for _ in range(2):
        (found,) = ask(broker, f"/v1/messages/{receipt['id']}:explain")["subscriptions"]
        assert (found["state"], queue.stat("delayed")) == ("delayed", 1), found
        queue.pull(max=9)


def test_a_dead_letter_is_not_delayed_again(broker):
    queue = Queue(broker, "failed")
    queue.publish("x", delay_s=0.01)
    queue.respond("term", queue.pull(wait_s=WAIT_S / 2))
    (letter,) = queue.dead_letters()
    url = f"{broker.url}/v1/topics/{queue.stat('config')['dead_letter']}/messages?from=earliest"
    ((_, record),) = decode(
        httpx.get(url, headers={"Accept": "application/x-sprawl-batch"}, timeout=WAIT_S).content
    )
    assert letter["payload"] == "x"
    assert all(name.startswith(b"dead-letter-") for name, _ in record.headers)


def test_nacked_messages_do_not_use_up_max_in_flight(broker):
    queue = Queue(broker, "nacked", max_in_flight=2)
    queue.publish("x", "abcdefa")
    for keys in ("ab", "cd", "ef"):
        messages = queue.pull(max=9)
        assert [message["key"] for message in messages] == list(keys)
        queue.respond("nack", messages, delay_s=HOUR_S)
    assert (queue.pull(), queue.stat("delayed"), queue.stat("blocked")) == ([], 6, 1)


def check_crash_recovery(node, move, delay_s, count):
    queue = Queue(node, "jobs", order="none")
    queue.publish("late", delay_s=HOUR_S)
    queue.publish("done", **labeled(delay_s=0.01))
    queue.publish("now")
    assert sorted(receive(queue, 2)) == ["done", "now"]
    payload = "x" * 1000
    queue.publish(payload, "a" * count, **labeled(delay_s=delay_s))
    queue.publish("now")
    received = receive(queue, 1)
    queue.publish("unread", **labeled(delay_s=delay_s))
    move(node, "jobs")
    node.kill()
    node.start()
    assert sorted(received + receive(queue, count + 1)) == ["now", "unread", *[payload] * count]
    assert queue.pull() == []
    stats = ask(node, queue.path)
    assert (stats["delayed"], stats["backlog"], stats["lost"]) == (1, 1, 0)


@pytest.mark.medium
def test_delays_survive_a_move_to_disk_and_a_crash(start):
    check_crash_recovery(start(), to_disk, 2, 3000)


@pytest.mark.long
@pytest.mark.needs("minio")
def test_delays_survive_a_move_to_the_cloud_and_a_crash(start, tmp_path_factory):
    with servers.minio(tmp_path_factory.mktemp("minio")) as place:
        settings = settings_of(place.url, servers.new_bucket(), place.access_key, place.secret_key)
        check_crash_recovery(start(**settings), to_cloud, 15, 6000)


@pytest.mark.medium
@pytest.mark.parametrize("reload", ["edit", "restart"])
def test_restored_delays_are_counted_without_a_pull(tmp_path, reload):
    with NodeProcess(tmp_path / "data", tmp_path / "log") as node:
        node.start()
        queue = Queue(node, "restored")
        queue.publish("later", "abcde", delay_s=HOUR_S)
        queue.publish("soon", "xy", delay_s=5)
        assert queue.pull() == []
        if reload == "edit":
            queue.edit(lease_s=77)
        else:
            to_disk(node, queue.name)
            assert node.stop() == 0
            node.start()
        gauge = 'sprawl_subscription_due_messages{subscription="restored"} 2\n'
        scrape = partial(httpx.get, f"{node.url}/metrics", headers={"Accept": "text/plain"})
        until(lambda: gauge in scrape().text, "the gauge counts", timeout_s=20, interval_s=0.5)
        assert [queue.stat(name) for name in ("due", "delayed", "waiting")] == [2, 5, 2]
