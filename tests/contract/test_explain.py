"""Explanations of messages on a real node."""

from datetime import datetime
from uuid import uuid4

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.errors import Expired, NotFound
from tests.support.api.queues import Queue, fail
from tests.support.api.tiers import put, to_disk
from tests.support.polling import until


@pytest.fixture
def topic():
    return f"t{uuid4().hex}"


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


def state_of(client, message_id, name):
    (found,) = client.explain(message_id, subscription=name).subscriptions
    return found


def test_states_follow_a_message_through_its_life(node, client, topic):
    queue = Queue(node, topic, lease_s=600)
    first, second = (client.publish(topic, "job", key="k").id for _ in range(2))
    assert state_of(client, first, topic).state == "waiting"
    messages = queue.pull(max=1)
    found = state_of(client, first, topic)
    assert (found.state, found.attempts, found.until) == ("leased", 1, messages[0]["lease_until"])
    for _ in ("unread", "scanned"):
        found = state_of(client, second, topic)
        assert (found.state, found.blocked_by) == ("blocked", first)
        assert queue.pull() == []

    fail(queue, messages, reason="bad {input}")
    found, (letter,) = state_of(client, first, topic), queue.dead_letters()
    assert (found.state, found.dead_letter, found.attempts) == ("dead_lettered", letter["id"], 1)
    assert "bad {input}" in found.reason
    queue.respond("nack", queue.pull(), delay_s=600, reason="busy")
    found = state_of(client, second, topic)
    assert (found.state, "busy" in found.reason, bool(found.until)) == ("delayed", True, True)

    client.dead_letters(topic).redrive()
    (copy,) = queue.pull()
    found = state_of(client, first, topic)
    assert (found.state, found.redriven) == ("leased", True)
    assert (client.explain(copy["id"]).topic, state_of(client, copy["id"], topic).state) == (
        topic,
        "leased",
    )
    queue.respond("ack", [copy])
    assert state_of(client, first, topic).state == "acknowledged"


def test_a_job_that_an_earlier_filter_rejected_is_not_called_acknowledged(node, client, topic):
    queue = Queue(node, topic, filter={"headers": {"kind": "mail"}})
    rejected = client.publish(topic, "job", headers={"kind": "sms"}).id
    client.publish(topic, "job", headers={"kind": "mail"})
    queue.respond("ack", queue.pull())
    assert state_of(client, rejected, topic).state == "filtered"
    client.subscriptions().edit(topic, headers={"kind": "sms"})
    found = state_of(client, rejected, topic)
    assert (found.state, "filtered out" in found.reason) == ("unknown", True)

    later = client.publish(topic, "job", headers={"kind": "sms"}).id
    queue.respond("ack", queue.pull())
    assert state_of(client, later, topic).state == "acknowledged"


@pytest.mark.medium
@pytest.mark.parametrize("outcome", ["cancelled", "skipped"])
def test_the_outcome_of_a_copy_outlasts_its_removal(node, client, topic, outcome):
    queue = Queue(node, topic, order="none")
    finished, withdrawn = (client.publish(topic, "job").id for _ in range(2))
    fail(queue, queue.take(2))
    client.dead_letters(topic).redrive()
    first, second = queue.take(2)
    queue.respond("ack", [first])
    queue.respond("nack", [second], delay_s=600)
    if outcome == "cancelled":
        httpx.post(f"{node.url}/v1/messages/{second['id']}:cancel", json={}).raise_for_status()
    else:
        queue.call("seek", **{"from": "latest"})
    until(lambda: httpx.get(f"{node.url}/v1/messages/{second['id']}").status_code == 410)
    # An edit reloads the ledger.
    queue.edit(lease_s=7)
    states = [state_of(client, one, topic).state for one in (finished, withdrawn)]
    assert states == ["acknowledged", outcome]


def test_a_pending_copy_is_found_after_its_dead_letter_is_removed(node, client, topic):
    queue = Queue(node, topic)
    sent = client.publish(topic, "job").id
    fail(queue, queue.pull())
    client.dead_letters(topic).redrive()
    client.dead_letters(topic).purge()
    assert queue.dead_letters() == []
    found = state_of(client, sent, topic)
    assert (found.state, found.redriven) == ("waiting", True)


def test_a_dead_letter_is_found_in_an_earlier_dead_letter_topic(node, client, topic):
    queue = Queue(node, topic)
    sent = client.publish(topic, "job").id
    fail(queue, queue.pull())
    config = {"topics": [topic], "dead_letter": f"{topic}.other"}
    httpx.put(f"{node.url}{queue.path}?replace=true", json=config).raise_for_status()
    assert state_of(client, sent, topic).state == "dead_lettered"


def test_each_subscription_has_its_own_reason(node, client, topic):
    put(node, topic)
    _, sent = (client.publish(topic, "job", idempotency_key=f"{topic}:{n}") for n in range(2))
    configs = {
        "done": {"ack": "none"},
        "full": {"max_in_flight": 1},
        "late": {"from": "latest"},
        "picky": {"filter": {"headers": {"region": "eu"}}},
    }
    for name, config in configs.items():
        Queue(node, f"{topic}-{name}", topics=[topic], **config).pull()
    client.subscriptions().pause(Queue(node, f"{topic}-stopped", topics=[topic]).name)
    explanation = client.explain(f"{topic}:1")
    assert explanation.id == sent.id
    found = [one for one in explanation.subscriptions if one.subscription.startswith(topic)]
    assert [(one.state, one.reason.split()[-1]) for one in found] == [
        ("acknowledged", "acknowledged"),
        ("waiting", "max_in_flight"),
        ("skipped", "latest"),
        ("filtered", "region=eu"),
        ("waiting", "paused"),
    ]
    client.subscriptions().seek(f"{topic}-full", "latest")
    assert "seek" in state_of(client, sent.id, f"{topic}-full").reason


@pytest.mark.parametrize(
    ("config", "ttl_s", "cause"),
    [
        ({}, 600, "ttl"),
        ({"ttl_s": 600}, None, "ttl"),
        ({"retention": {"age_s": 600}}, 900, "retention"),
    ],
)
def test_expiry(node, client, topic, config, ttl_s, cause):
    put(node, topic, **config)
    found = client.explain(client.publish(topic, "job", ttl_s=ttl_s).id)
    left = datetime.fromisoformat(found.expires) - datetime.fromisoformat(found.timestamp)
    assert (found.expires_by, left.total_seconds()) == (cause, pytest.approx(600, abs=60))
    assert found.replicas == found.isr == [found.leader]


def test_errors(node, client, topic):
    queue, sent = Queue(node, topic), client.publish(topic, "job")
    with pytest.raises(NotFound, match="subscription missing"):
        client.explain(sent.id, subscription="missing")
    foreign = client.publish(f"{topic}-other", "job").id
    for wrong in ("nonsense", f"{sent.id[:-1]}7", f"{sent.id[:-1]}{'9' * 19}", foreign):
        response = httpx.get(f"{node.url}{queue.path}/messages/{wrong}")
        assert response.json()["code"] == "message_not_found"
    client.topics().purge(topic)
    with pytest.raises(Expired):
        client.explain(sent.id)


@pytest.mark.medium
def test_states_are_known_after_a_restart_without_a_pull(start):
    node = start()
    with Client(node.url) as client:
        ids = [client.publish("jobs", "early").id]
        queue = Queue(node, "jobs", **{"from": "latest"})
        ids += [client.publish("jobs", "job", key=key).id for key in "aab"]
        first, last = queue.pull()
        queue.respond("nack", [first], delay_s=600)
        queue.respond("ack", [last])
        to_disk(node, "jobs")
        until(lambda: client.explain(ids[0]).tier == "disk", "the message is on disk")
        node.kill()
        node.start()
        states = [state_of(client, one, "jobs") for one in ids]
    assert [one.state for one in states] == ["skipped", "delayed", "blocked", "acknowledged"]
    assert states[2].blocked_by == ids[1]
