"""Kafka administration, dead letters and redrives through nodes that do not lead their topics."""

from contextlib import closing
from datetime import timedelta
from itertools import count

import pytest

from sprawl._native import slot_of
from sprawl.client.sync import Client
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.topic_ids import topic_uuid
from tests.support.api.calls import ask, payloads, store
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.kafka.nodes import KafkaNodes, connect, http
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

CREATE_TOPICS, DELETE_TOPICS, DELETE_RECORDS = 19, 20, 21
TIMEOUT = {"timeout": timedelta(seconds=30)}


def led_by(node, prefix):
    """Return a name whose first slot ``node`` leads."""
    rows = slot_rows(node)
    names = (f"{prefix}{number}" for number in count())
    return next(name for name in names if rows[slot_of(name, 0)]["leader"] == node.name)


def administer(node, leader):
    """Create, truncate and delete a topic of ``leader`` over a Kafka connection to ``node``."""
    name = led_by(leader, f"admin-{node.name}-")
    create = {"topics": [{"name": name, "num_partitions": 8, "replication_factor": -1}], **TIMEOUT}
    with connect(node) as wire:

        def delete(uuid):
            request = {"topics": [{"name": None, "topic_id": uuid}], **TIMEOUT}
            return wire.call(DELETE_TOPICS, 6, request).responses[0].error_code

        first = wire.call(CREATE_TOPICS, 7, create).topics[0].topic_id
        assert first == topic_uuid(ask(leader, f"/v1/topics/{name}")["topic_id"])
        repeated = wire.call(CREATE_TOPICS, 7, create).topics[0]
        assert repeated.error_code == ErrorCode.topic_already_exists
        for number in range(8):
            store(leader, name, "old", params={"partition": number})
        ends = [{"partition_index": number, "offset": -1} for number in range(8)]
        request = {"topics": [{"name": name, "partitions": ends}], **TIMEOUT}
        truncated = wire.call(DELETE_RECORDS, 2, request).topics[0].partitions
        assert {(one.error_code, one.low_watermark) for one in truncated} == {(ErrorCode.none, 1)}
        assert payloads(leader, name) == []
        assert delete(first) == ErrorCode.none
        second = wire.call(CREATE_TOPICS, 7, create).topics[0].topic_id
        assert (delete(first), delete(second)) == (ErrorCode.unknown_topic_id, ErrorCode.none)


def redrive(owner, leader):
    """Store, explain, redrive and purge dead letters of ``owner`` in a topic of ``leader``."""
    name, letters = led_by(owner, f"work-{leader.name}-"), led_by(leader, f"dead-{owner.name}-")
    http(owner, "PUT", f"/v1/topics/{name}", json={})
    subscribe(owner, name, name=name, dead_letter=letters, lease_s=600)
    store(owner, name, "poison")
    (message,) = pull(owner, 1, name)
    respond(owner, "term", message, name=name)
    path = f"/v1/messages/{message['id']}:explain"
    for node in (owner, leader):
        until(lambda node=node: ask(node, path)["subscriptions"][0]["dead_letter"])
    with Client(owner.url) as client:
        assert client.dead_letters(name).redrive().messages == 1
        copies = pull(owner, 1, name)
        assert texts(copies) == ["poison"]
        respond(owner, "term", *copies, name=name)
        job = client.dead_letters(name).purge()
    assert (job.state, job.messages, payloads(leader, letters)) == ("done", 1, [])


def list_groups(cluster):
    names = sorted(f"group-{number}" for number in range(12))
    for name in names:
        http(cluster[0], "POST", "/consumer-groups", json={"group_id": name, "topics": ["any"]})
    for node in cluster:
        first = ask(node, "/v1/consumer-groups?limit=7")
        second = ask(node, f"/v1/consumer-groups?page_token={first['next_page_token']}")
        assert [one["name"] for one in first["groups"] + second["groups"]] == names


def exercise(cluster):
    for node, leader in zip(cluster, [*cluster[1:], cluster[0]], strict=True):
        redrive(node, leader)
    list_groups(cluster)
    assert not any("Traceback" in node.log.read_text() for node in cluster)


def test_four_nodes(tmp_path):
    with closing(KafkaNodes(tmp_path, no_failover=True)) as nodes:
        cluster = start_sharded(nodes, 4, SPRAWL_AUTO_CREATE_TOPICS="false")
        for node in cluster:
            administer(node, cluster[1])
        exercise(cluster)
