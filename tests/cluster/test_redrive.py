"""Redrive, explain and purge on three nodes that each lead one partition of the topics."""

from itertools import count

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.client.sync import Client
from sprawl.errors import Conflict
from tests.support.api.calls import ask, payloads, store
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.api.tiers import publish_lines
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.three_nodes import start_spread, topic_of
from tests.support.polling import until

NAME = topic_of("two", "work")


def spread_topic(prefix, leaders):
    names = (f"{prefix}{number}" for number in count())
    return next(name for name in names if [slot_of(name, at) % 3 for at in range(3)] == leaders)


TOPIC, LETTERS = spread_topic("jobs", [0, 1, 2]), spread_topic("letters", [2, 0, 1])


def start_queue(nodes, messages_count):
    """Return the nodes, of which the second owns the subscription, and its leased messages."""
    one, two, three = start_spread(nodes).values()
    with Client(one.url) as client:
        for topic in (TOPIC, LETTERS):
            client.topics().put(topic, partitions=3)
    for number in range(messages_count):
        store(one, TOPIC, f"{number:03}", params={"partition": number % 3})
    subscribe(one, TOPIC, name=NAME, dead_letter=LETTERS, lease_s=600)
    return (one, two, three), pull(one, messages_count, NAME)


def wait_for_depth(node, depth):
    until(lambda: ask(node, f"/v1/subscriptions/{NAME}")["dead_letter_depth"] == depth)


def states(node, messages):
    found = [ask(node, f"/v1/messages/{message['id']}:explain") for message in messages]
    assert {len(one["replicas"]) for one in found} == {3}
    return {one["subscriptions"][0]["state"] for one in found}


@pytest.mark.long
@pytest.mark.no_failover
def test_every_node_serves_redrive_explain_and_purge(nodes):
    cluster, originals = start_queue(nodes, 6)
    messages = originals
    for node in cluster:
        assert states(node, originals) == {"leased"}
        respond(node, "term", *messages, name=NAME)
        with Client(node.url) as client:
            assert client.dead_letters(NAME).redrive().messages == 6
        messages = pull(node, 6, NAME)
        assert texts(messages) == texts(originals)
    respond(cluster[0], "term", *messages, name=NAME)
    until(lambda: states(cluster[2], originals) == {"dead_lettered"})
    with Client(cluster[2].url) as client:
        job = client.dead_letters(NAME).purge()
        assert (job.state, job.messages, payloads(cluster[0], LETTERS)) == ("done", 6, [])
        assert client.topics().purge(TOPIC).messages == 0

        client.topics().put(LETTERS, max_message_bytes=1)
        store(cluster[0], TOPIC, "too large", params={"partition": 2})
        respond(cluster[0], "term", *pull(cluster[0], 1, NAME), name=NAME)
        with pytest.raises(Conflict, match="too_large"):
            client.subscriptions().seek(NAME, "latest")


@pytest.mark.long
def test_job_resumes_after_its_owner_fails(nodes):
    (one, owner, three), messages = start_queue(nodes, 60)
    respond(one, "term", *messages, name=NAME)
    with Client(three.url) as client:
        letters = client.dead_letters(NAME)
        assert letters.redrive(rate=10, wait=False).state == "running"
        owner.kill()
        assert texts(pull(one, 60, NAME)) == texts(messages)
        until(lambda: letters.status().state == "done")
        assert (letters.status().messages, letters.redrive().messages) == (60, 0)


@pytest.mark.long
def test_a_split_checkpoint_with_bitmaps_survives_the_failure_of_each_node(nodes):
    cluster = start_sharded(nodes, 4, program="small-checkpoints")
    with Client(cluster[0].url) as client:
        for topic in (TOPIC, LETTERS):
            client.topics().put(topic)
    subscribe(cluster[0], TOPIC, name=NAME, dead_letter=LETTERS)
    headers = {"dead-letter-subscription": NAME}
    lines = [{"key": key, "payload": "job", "headers": headers} for key in "abcde" * 40]
    publish_lines(cluster[0], LETTERS, lines)
    for number, key in enumerate("acbd"):
        with Client(cluster[number - 1].url) as client:
            assert client.dead_letters(NAME).redrive(key=key).messages == 40
            cluster[number].kill()
            wait_for_depth(cluster[number - 1], 160 - 40 * number)
            assert client.dead_letters(NAME).redrive(key=key).messages == 0
        cluster[number].start()


@pytest.mark.long
def test_purge_reaches_a_replica_that_was_down_and_survives_failover(nodes):
    (one, two, three), _ = start_queue(nodes, 6)
    three.stop()
    until(lambda: httpx.post(f"{two.url}/v1/topics/{TOPIC}:purge", timeout=60).status_code == 200)
    store(two, TOPIC, "new", params={"partition": 2})
    three.start()
    one.kill()
    path = f"/v1/topics/{TOPIC}/messages?read=follower"
    until(lambda: texts(ask(three, path)["messages"]) == ["new"])
    (message,) = pull(three, 1, NAME)
    assert (message["payload"], message["offset"]) == ("new", 2)
