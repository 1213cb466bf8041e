"""Job queue scenarios that must give the same result on one node and on a cluster."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import pairwise

import httpx

from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue, fail, keys_of
from tests.support.polling import until


def publish(node, topic, payload, **fields):
    """Publish one JSON message and return its id."""
    url, line = f"{node.url}/v1/topics/{topic}/messages", json.dumps({"payload": payload, **fields})
    headers = {"Content-Type": "application/x-ndjson"}
    return httpx.post(url, content=line, headers=headers, timeout=60).json()["id"]


def cancel(node, message_id, **body):
    """Return the top-level outcome and the result in each subscription."""
    found = call(node, "POST", f"messages/{message_id}:cancel", **body).json()
    return found["cancelled"], {one["name"]: one["result"] for one in found["subscriptions"]}


def states(node, message_id):
    found = ask(node, f"/v1/messages/{message_id}:explain")["subscriptions"]
    return [one["state"] for one in found]


def occurrences(node, topic):
    """Return the occurrence of each message in a topic, in seconds since the epoch."""
    response = httpx.get(f"{node.url}/v1/topics/{topic}/messages?from=earliest", timeout=60)
    times = (one["headers"]["schedule-time"] for one in response.json().get("messages", []))
    return sorted(datetime.fromisoformat(one).timestamp() for one in times)


def assert_consecutive(times):
    assert {later - earlier for earlier, later in pairwise(times)} == {1}, times


def cancel_in_every_state(node, name):
    call(node, "PUT", f"topics/{name}", partitions=4)
    queue = Queue(node, name, topics=[name], retry=[3600])
    done, leased, retrying = (publish(node, name, key, key=key) for key in "abc")
    held, after_held = (publish(node, name, one, key="c") for one in ("held", "after held"))
    scheduled = publish(node, name, "scheduled", delay_s=3600)
    taken = {message["id"]: message for message in queue.take(3)}
    assert queue.pull() == []
    queue.respond("ack", [taken[done]])
    queue.respond("nack", [taken[retrying]])
    unread = publish(node, name, "unread")
    assert cancel(node, done) == (False, {name: "settled"})
    assert cancel(node, leased) == (False, {name: "leased"})
    for message_id in (held, retrying, scheduled, unread, held):
        assert cancel(node, message_id) == (True, {name: "cancelled"})
        assert states(node, message_id) == ["cancelled"]
    assert (queue.stat("backlog"), queue.stat("delayed"), queue.stat("lost")) == (2, 0, 0)
    (unblocked,) = queue.take(1)
    assert (unblocked["id"], queue.pull()) == (after_held, [])
    queue.respond("ack", [unblocked, taken[leased]])
    assert queue.stat("backlog") == 0


def cancel_in_one_subscription(node, name):
    first, second = Queue(node, name), Queue(node, f"{name}-2", topics=[name])
    message_id = publish(node, name, "job", idempotency_key=f"{name}/1")
    assert cancel(node, f"{name}%2F1", subscription=name) == (True, {name: "cancelled"})
    assert (first.pull(), len(second.take(1))) == ([], 1)
    assert cancel(node, message_id) == (False, {name: "cancelled", second.name: "leased"})
    first.call("seek", **{"from": "earliest"})
    assert (first.pull(), first.stat("backlog")) == ([], 0)


def remove_what_all_subscriptions_settled(node, name):
    retention = {"acknowledged": True}
    for topic in (f"{name}.jobs", f"{name}-unread"):
        call(node, "PUT", f"topics/{topic}", partitions=4, retention=retention)
    topic = f"{name}.jobs"
    fast = Queue(node, f"{name}-fast", topics=[topic], order="none")
    slow = Queue(node, f"{name}-slow", topics=[f"{name}.*"], order="none")
    publish(node, f"{name}-unread", "kept")
    ids = [publish(node, topic, str(number), key="k") for number in range(4)]
    assert ask(node, f"/v1/messages/{ids[0]}:explain")["expires_by"] == "acknowledgement"
    fast.respond("ack", fast.take(4))
    first, second, third, fourth = slow.take(4)
    slow.respond("ack", [first, fourth])
    slow.respond("term", [second])
    until(lambda: payloads(node, topic) == ["2", "3"], "the settled prefix is removed")
    assert [one["payload"] for one in slow.dead_letters()] == ["1"]
    slow.respond("ack", [third])
    until(lambda: payloads(node, topic) == [], "the rest is removed")
    fast.call("seek", **{"from": "earliest"})
    assert (fast.pull(), fast.stat("lost"), slow.stat("lost")) == ([], 0, 0)
    assert payloads(node, f"{name}-unread") == ["kept"]


def deliver_the_backlog_by_default(node, name):
    topic, plain = f"{name}.jobs", f"{name}-plain"
    call(node, "PUT", f"topics/{topic}", partitions=4, retention={"acknowledged": True})
    for one in (topic, plain):
        publish(node, one, "backlog")

    def put(suffix, *topics, query="", **fields):
        path = f"subscriptions/{name}-{suffix}{query}"
        found = call(node, "PUT", path, topics=topics, **fields).json()
        return found["config"]["from"], found["backlog"]

    assert put("named", topic) == put("named", topic) == ("earliest", 1)
    assert put("pattern", f"{name}.*") == ("earliest", 1)
    assert put("explicit", topic, **{"from": "latest"}) == ("latest", 0)
    assert put("first", plain) == put("first", plain, query="?replace=true") == ("earliest", 1)
    assert put("edited", plain, f"{name}.*.other") == ("latest", 0)
    assert put("edited", plain, topic, query="?replace=true") == ("earliest", 1)
    call(node, "PUT", f"topics/{topic}", retention={"acknowledged": False})
    assert put("named", topic) == ("earliest", 1)


def count_unhandled_dead_letters(node, name):
    shared = f"{name}-shared"
    queue = Queue(node, name, dead_letter=shared)
    other = Queue(node, f"{name}-other", dead_letter=shared)

    def await_depths(*expected):
        until(lambda: tuple(one.stat("dead_letter_depth") for one in (queue, other)) == expected)

    await_depths(0, 0)
    for one, keys in ((queue, "abc"), (other, "x"), (queue, "defg")):
        one.publish("job", keys)
        fail(one, one.take(len(keys)))
    await_depths(7, 1)
    queue.call("redrive", limit=2)
    assert keys_of(queue.take(2)) == ["a", "b"]
    await_depths(5, 1)
    queue.call("purge-dead-letters", filter={"key": "e"})
    queue.edit(dead_letter=f"{name}.dead")
    await_depths(4, 1)
    call(node, "POST", f"topics/{shared}:purge", below=[5])
    await_depths(2, 0)
    assert queue.stat("dead_letters") == 7


def share_a_rate(nodes, name, rate=40, count=60):
    """Consume with long polls and a stream at once, through all ``nodes``."""
    call(nodes[0], "PUT", f"topics/{name}", partitions=8)
    queue = Queue(nodes[0], name, topics=[name], max_rate=rate, ack="auto", order="none")
    queue.publish("job", [str(number) for number in range(20 * count)])
    arrivals, enough = [], threading.Event()

    def record(consumer, received):
        arrivals.extend([(time.monotonic(), consumer)] * received)
        if len(arrivals) >= count and len({who for _, who in arrivals}) == 3:
            enough.set()

    def poll(consumer, node):
        while not enough.is_set():
            page = call(node, "POST", f"subscriptions/{name}:pull", wait_s=1).json()
            record(consumer, len(page["messages"]))

    def stream(consumer, node):
        url, headers = f"{node.url}{queue.path}:pull", {"Accept": "application/x-ndjson"}
        with httpx.stream("GET", url, headers=headers, timeout=60) as response:
            for line in response.iter_lines():
                record(consumer, '"payload"' in line)
                if enough.is_set():
                    return

    began_s = time.monotonic()
    with ThreadPoolExecutor(3) as pool:
        runs = enumerate((poll, poll, stream))
        futures = [pool.submit(run, at, nodes[at % len(nodes)]) for at, run in runs]
        is_reached = enough.wait(60)
        enough.set()
        for future in futures:
            future.result()
    assert is_reached, f"a consumer was starved: {arrivals}"
    # A slow machine only makes messages later, so this bound always holds.
    for number, (at_s, _) in enumerate(sorted(arrivals), 1):
        assert number <= rate * (at_s - began_s + 0.1)


def publish_on_schedule(nodes, name):
    first, last, path = nodes[0], nodes[-1], f"schedules/{name}"
    body = {"topic": name, "json": {"n": 2**70}, "key": "k", "headers": {"a": "b"}, "every_s": 1}
    assert call(first, "PUT", path, **body).status_code == 201
    assert call(last, "PUT", path, **body).status_code == 200
    until(lambda: ask(last, f"/v1/{path}")["published"] >= 2)
    assert ask(last, f"/v1/{path}").items() >= (body | {"error": None, "skipped": 0}).items()
    message = ask(first, f"/v1/topics/{name}/messages?from=earliest")["messages"][0]
    assert (message["key"], message["content_type"]) == ("k", "application/json")
    assert message["payload"] == f'{{"n":{2**70}}}'
    assert ask(first, f"/v1/messages/{message['id']}:explain")["schedule"] == name
    call(last, "DELETE", path)
    assert_consecutive(occurrences(first, name))
    assert httpx.get(f"{first.url}/v1/{path}").json()["code"] == "schedule_not_found"


def list_schedules(node, name):
    names = [f"{name}-{number}" for number in range(7)]
    for one in names:
        call(node, "PUT", f"schedules/{one}", topic=name, cron="@yearly", timezone="asia/tokyo")
    listed, token = [], ""
    while token is not None:
        page = ask(node, f"/v1/schedules?prefix={name}-&limit=3&page_token={token}")
        listed, token = listed + page["schedules"], page["next_page_token"]
    assert [one["name"] for one in listed] == names
    assert listed[0]["timezone"] == "Asia/Tokyo"
    assert listed[0]["next_at"].endswith("-12-31T15:00:00Z")


def pause_and_run_a_schedule(node, name):
    path, body = f"schedules/{name}", {"topic": name, "payload": "tick", "every_s": 1}
    call(node, "PUT", path, **body, missed="all")
    until(lambda: occurrences(node, name))
    for _ in range(2):
        paused = call(node, "POST", f"{path}:pause").json()
        assert (paused["paused"], paused["next_at"]) == (True, None)
    paused_s = time.time()
    assert call(node, "PUT", path, **body | {"payload": "new"}, missed="all").json()["paused"]

    def run():
        url, headers = f"{node.url}/v1/{path}:run", {"Idempotency-Key": "once"}
        return httpx.post(url, headers=headers, timeout=60).raise_for_status().json()

    job = run()
    time.sleep(2)  # Two occurrences pass, and the retry gets another time.
    assert run() == job and job["topic"] == name
    message = ask(node, f"/v1/messages/{job['id']}")
    assert (message["payload"], message["headers"]["schedule-name"]) == ("new", name)
    stored = ask(node, f"/v1/topics/{name}/messages?from=earliest")["messages"]
    assert [one["payload"] for one in stored].count("new") == 1
    assert ask(node, f"/v1/{path}")["published"] == paused["published"]

    resumed_s = time.time()
    assert not call(node, "POST", f"{path}:resume").json()["paused"]
    until(lambda: max(occurrences(node, name)) > resumed_s)
    assert ask(node, f"/v1/{path}")["skipped"] == 0
    call(node, "DELETE", path)
    manual_s = datetime.fromisoformat(message["headers"]["schedule-time"]).timestamp()
    times = occurrences(node, name)
    times.remove(manual_s)
    assert not [one for one in times if paused_s < one <= resumed_s]
    for verb in ("pause", "resume", "run"):
        assert httpx.post(f"{node.url}/v1/{path}:{verb}").json()["code"] == "schedule_not_found"
