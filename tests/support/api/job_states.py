"""Scenarios for listings, promotions and late acks, for one node and for a cluster."""

import time
from datetime import datetime

from sprawl.limits import DELAY_S_MAX
from tests.support.api.calls import ask, call, store
from tests.support.api.jobs import publish
from tests.support.api.queues import Queue
from tests.support.api.tiers import publish_lines
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

STATES = ("waiting", "delayed", "blocked", "leased", "dead_lettered")
KEYS = "abcdefghijkl"


def listed(queue, state=None, limit=5):
    """Return the messages of all pages."""
    path = f"{queue.path}/messages?limit={limit}{f'&state={state}' if state else ''}"
    messages, token = [], ""
    while token is not None:
        page = ask(queue.node, f"{path}&page_token={token}")
        assert len(page["messages"]) <= limit
        messages, token = messages + page["messages"], page["next_page_token"]
    return messages


def ids_of(messages):
    return sorted(one["id"] for one in messages)


def promote(queue, message_id):
    """Return the result of a promotion in the queue's subscription."""
    found = call(
        queue.node, "POST", f"messages/{message_id}:promote", subscription=queue.name
    ).json()
    (result,) = (one["result"] for one in found["subscriptions"])
    assert found["promoted"] == (result == "promoted")
    return result


def _partitioned_queue(node, name, **config):
    call(node, "PUT", f"topics/{name}", partitions=8)
    return Queue(node, name, topics=[name], lease_s=3600, **config)


def _results(queue, verb, messages, **body):
    return set(queue.call(verb, ack_ids=[one["ack_id"] for one in messages], **body)["results"])


def _expire(queue, messages):
    queue.respond("extend", messages, lease_s=0.1)
    until(lambda: not listed(queue, "leased"), "the leases expire")


def list_and_count_as_explain_does(node, name):
    queue = _partitioned_queue(node, name, retry=[3600])
    queue.publish("job", KEYS + "aaa")
    queue.publish("later", "mn", delay_s=3600)
    taken = {one["key"]: one for one in queue.take(len(KEYS))}
    assert queue.pull() == []
    queue.respond("nack", [taken["a"]], reason="boom")
    queue.respond("ack", [taken["b"]])
    queue.publish("unread", "axyz")
    queue.publish("unread", "o", delay_s=3600)
    counts = {"waiting": 3, "delayed": 4, "blocked": 4, "leased": 10, "dead_lettered": 0}
    assert queue.stat("states") == counts | {"retrying": 1, "exact": True}
    assert (queue.stat("backlog"), queue.stat("due")) == (21, 13)
    messages = listed(queue)
    positions = [(one["partition"], one["offset"]) for one in messages]
    assert positions == sorted(set(positions))
    for state in STATES:
        expected = [one["id"] for one in messages if one["state"] == state]
        assert [one["id"] for one in listed(queue, state, 2)] == expected
        assert len(expected) == counts[state]
    for one in messages:
        explained = ask(node, f"{queue.path}/messages/{one['id']}")
        assert all(
            one[field] == explained[field] for field in ("state", "attempts", "until", "blocked_by")
        )
        assert one["last_error"] == ("boom" if one["id"] == taken["a"]["id"] else None)
        assert (one["leased_at"] is not None) == (one["state"] == "leased")


def promote_in_every_state(node, name):
    queue, other = _partitioned_queue(node, name), Queue(node, f"{name}-2", topics=[name])
    done, leased, retrying, blocked = (publish(node, name, "job", key=key) for key in "abcc")
    scheduled = [publish(node, name, "later", key=f"{key}2", delay_s=3600) for key in KEYS]
    taken = {one["id"]: one for one in queue.take(3)}
    assert queue.pull() == []
    queue.respond("ack", [taken[done]])
    queue.respond("nack", [taken[retrying]], delay_s=3600)
    assert [promote(queue, one) for one in (done, leased, blocked)] == [
        "settled",
        "leased",
        "blocked",
    ]
    for message_id in (retrying, *scheduled):
        assert [promote(queue, message_id) for _ in range(2)] == ["promoted", "waiting"]
        assert ids_of(queue.pull(wait_s=20)) == [message_id]
    unread = publish(node, name, "unread", delay_s=3600, idempotency_key=name)
    found = call(node, "POST", f"messages/{name}:promote").json()
    assert [one["result"] for one in found["subscriptions"]] == ["promoted"] * 2
    assert ids_of(queue.take(1)) == [unread]
    assert ids_of(listed(other, "delayed")) == sorted(scheduled)
    queue.call("seek", **{"from": "earliest"})
    assert ids_of(listed(queue, "delayed")) == sorted([*scheduled, unread])


def accept_late_results_on_request(node, name):
    queue = _partitioned_queue(node, name)
    queue.publish("job", KEYS)
    taken = queue.take(len(KEYS))
    _expire(queue, taken)
    assert {one["last_error"] for one in listed(queue)} == {"lease expired"}
    assert _results(queue, "ack", taken) == {"stale"}
    queue.respond("ack", taken[:6], late=True)
    queue.respond("nack", taken[6:8], late=True, delay_s=3600, reason="boom")
    queue.respond("term", taken[8:9], late=True, reason="bad")
    queue.respond("extend", taken[9:11], late=True)
    assert ids_of(queue.take(1) + queue.pull()) == ids_of(taken[11:])
    queue.respond("ack", taken[9:11])
    assert _results(queue, "ack", taken, late=True) == {"stale"}
    assert [one["last_error"] for one in listed(queue, "delayed")] == ["boom"] * 2
    assert [one["headers"]["dead-letter-reason"] for one in queue.dead_letters()] == ["bad"]


def name_an_expired_lease_in_the_dead_letter(node, name):
    queue = _partitioned_queue(node, name, max_attempts=1)
    queue.publish("job", KEYS)
    nacked, *expired = queue.take(len(KEYS))
    queue.respond("nack", [nacked])
    _expire(queue, expired)
    assert _results(queue, "nack", expired, late=True) == {"stale"}
    reasons = {one["key"]: one["headers"].get("dead-letter-reason") for one in queue.dead_letters()}
    assert reasons == dict.fromkeys(KEYS, "lease expired") | {nacked["key"]: None}


def withdraw_a_dead_letter_by_a_late_ack(node, name):
    queue = _partitioned_queue(node, name, max_attempts=1)
    queue.publish("job", KEYS)
    terminated, failed, *finished = queue.take(len(KEYS))
    queue.respond("term", [terminated])
    _expire(queue, [failed, *finished])
    assert _results(queue, "ack", finished) == {"stale"}
    for _ in range(2):
        queue.respond("ack", finished, late=True)
    assert _results(queue, "ack", [terminated], late=True) == {"stale"}
    until(lambda: queue.stat("dead_letter_depth") == 2, "two dead letters remain")
    (found,) = ask(node, f"/v1/messages/{finished[0]['id']}:explain")["subscriptions"]
    assert found["state"] == "acknowledged"
    queue.call("redrive")
    assert {one["key"] for one in queue.take(2) + queue.pull()} == {
        terminated["key"],
        failed["key"],
    }
    assert _results(queue, "ack", [failed], late=True) == {"stale"}


def nack_with_a_long_delay(node, name):
    queue = _partitioned_queue(node, name)
    queue.publish("job", KEYS)
    taken, began_s = queue.take(len(KEYS)), time.time()
    queue.respond("nack", taken[:4], delay_s=86_400)
    queue.respond("nack", taken[4:], delay_s=DELAY_S_MAX, untried=True)
    queue.edit(lease_s=60)
    due = (datetime.fromisoformat(one["until"]).timestamp() for one in listed(queue, "delayed"))
    assert sorted(round((due_s - began_s) / 86_400) for due_s in due) == [1] * 4 + [366] * 8
    assert queue.pull() == []


def preview_payloads(node, name):
    queue = _partitioned_queue(node, name)
    for payload in ("Köln", "€" * 100, b"\xff\x00"):
        store(node, name, payload)
    found = {one["payload_bytes"]: one for one in listed(queue, limit=2)}
    assert (found[5]["preview"], found[300]["preview"]) == ("Köln", "€" * 85)
    assert found[2]["preview_base64"] == "/wA="


def retry_all_failed_jobs(node, name):
    queue = _partitioned_queue(node, name, retry=[3600])
    publish_lines(node, name, [{"key": key, "payload": "job"} for key in KEYS])
    store(node, name, "scheduled", headers={"Sprawl-Delay": "1h"})
    running, *failed = queue.take(len(KEYS))
    queue.respond("nack", failed)
    assert ctl(node, "subscription", "retry", name).stdout.split() == ["retried", str(len(failed))]
    assert queue.call("retry") == {"retried": 0}
    assert ids_of(queue.take(len(failed))) == ids_of(failed)
    assert [one["preview"] for one in listed(queue, "delayed")] == ["scheduled"]
    queue.respond("ack", [running])


def keep_retries_across(queue, crash):
    """Retry more jobs than one step promotes, and receive them after ``crash()``."""
    for _ in range(5):
        publish_lines(queue.node, queue.name, [{"payload": "job"}] * 1000)
        queue.respond("nack", queue.take(1000), delay_s=3600)
    assert queue.call("retry") == {"retried": 5000}
    crash()
    for _ in range(5):
        queue.respond("ack", queue.take(1000))
    assert queue.stat("backlog") == 0


SCENARIOS = (
    preview_payloads,
    retry_all_failed_jobs,
    list_and_count_as_explain_does,
    promote_in_every_state,
    accept_late_results_on_request,
    name_an_expired_lease_in_the_dead_letter,
    withdraw_a_dead_letter_by_a_late_ack,
    nack_with_a_long_delay,
)


def keep_promotions_across(queue, crash):
    """Promote more jobs than the progress record lists, and check them after ``crash()``."""
    queue.publish("job", "a")
    # Delays this short make the first pull after a restore reload the schedule.
    queue.publish("later", [f"b{number}" for number in range(150)], delay_s=590)
    queue.respond("nack", queue.take(1), delay_s=86_400)
    assert queue.pull() == []
    retrying, kept, *scheduled, last = (one["id"] for one in listed(queue, "delayed", 1_000))
    assert {promote(queue, one) for one in scheduled[:100]} == {"promoted"}
    queue.respond("ack", queue.take(100))
    pending = [retrying, *scheduled[100:], publish(queue.node, queue.name, "unread", delay_s=590)]
    assert {promote(queue, one) for one in pending} == {"promoted"}
    crash()
    assert ids_of(listed(queue, "waiting", 20)) == sorted(pending)
    assert promote(queue, last) == "promoted"
    taken = queue.take(len(pending) + 1)
    assert (ids_of(taken), queue.pull()) == (sorted([*pending, last]), [])
    queue.respond("ack", taken)
    assert (ids_of(listed(queue)), queue.stat("backlog"), queue.stat("lost")) == ([kept], 1, 0)
