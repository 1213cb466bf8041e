"""Undeleting a topic after a publisher has recreated its name."""

import json
import uuid

import httpx
import pytest

from sprawl.client.routing import slot_of
from sprawl.limits import TOPIC_BYTES_MAX
from tests.support.api.queues import Queue
from tests.support.api.tiers import to_disk
from tests.support.api.topic_reads import drain, publish_keyed, read_pages, resize
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.sprawlctl import ctl_at


@pytest.fixture
def topic():
    return f"u-{uuid.uuid4().hex}"


def delete(http, topic):
    """Delete a topic and return its id."""
    topic_id = http.get(f"/v1/topics/{topic}").json()["topic_id"]
    http.delete(f"/v1/topics/{topic}").raise_for_status()
    return topic_id


def undelete(http, topic, **params):
    return http.post(f"/v1/topics/{topic}:undelete", params=params)


def test_dead_letters_of_a_renamed_topic_can_be_redriven(node, http, topic):
    queue = Queue(node, topic)
    queue.publish("job")
    delete(http, topic)
    resize(http, topic, 1)
    undelete(http, topic, rename="true").raise_for_status()
    queue.respond("term", queue.pull())
    http.post(f"{queue.path}:redrive", json={}).raise_for_status()
    assert [message["payload"] for message in queue.pull(wait_s=30)] == ["job"]


def test_a_subscription_gets_the_partitions_added_to_a_renamed_topic(node, http, topic):
    queue = Queue(node, topic)
    delete(http, topic)
    resize(http, topic, 1)
    name = undelete(http, topic, rename="true").json()["name"]
    resize(http, name, 2)
    http.post(f"/v1/topics/{name}/messages?partition=1", content="job").raise_for_status()
    assert [message["payload"] for message in queue.pull(wait_s=10)] == ["job"]


def test_rename_keeps_both_topics(http, topic):
    resize(http, topic, 3)
    old = publish_keyed(http, topic, "old", 10)
    page = http.get(f"/v1/topics/{topic}/messages?limit=1").json()
    old_id = delete(http, topic)
    new = publish_keyed(http, topic, "new", 4)

    conflict = undelete(http, topic)
    assert (conflict.status_code, conflict.json()["code"]) == (409, "topic_conflict")
    assert "rename=true" in conflict.json()["detail"]
    name = undelete(http, topic, rename=True).json()["name"]

    assert name == f"{topic}~restored-{old_id}"
    assert (read_pages(http, name)[0], read_pages(http, topic)[0]) == (old, new)
    assert len(read_pages(http, name, f"cursor:{page['cursor']}")[0]) == 9
    assert http.get(f"/v1/messages/{page['messages'][0]['id']}").json()["topic"] == name
    assert undelete(http, topic, rename=True).status_code == 404

    delete(http, name)
    delete(http, topic)
    assert undelete(http, topic, topic_id=old_id).json()["name"] == topic
    assert read_pages(http, topic)[0] == old


def test_deleted_topics_are_listed_and_chosen_by_id(http, topic):
    ids = []
    for count in (1, 2, 3):
        publish_keyed(http, topic, "m", count)
        ids.append(delete(http, topic))
    listed = http.get(f"/v1/topics?deleted=true&prefix={topic}").json()["topics"]
    assert [(row["messages"], row["topic_id"]) for row in listed] == list(enumerate(ids, 1))
    assert all(row["deleted"] for row in listed)
    assert undelete(http, topic, topic_id="nonsense").json()["code"] == "invalid_parameter"
    assert undelete(http, f"{topic}-other", topic_id=ids[1]).status_code == 404
    restored = undelete(http, topic, topic_id=ids[1], rename=True).json()
    assert (restored["name"], restored["messages"]) == (topic, 2)


def test_sprawlctl_restores_beside_the_new_topic(node, http, topic):
    old = publish_keyed(http, topic, "old", 2)
    delete(http, topic)
    publish_keyed(http, topic, "new", 1)
    (row,) = json.loads(ctl_at(node.url, "topic", "ls", topic, "--deleted", "-o", "json").stdout)
    rejected = ctl_at(node.url, "topic", "undelete", topic)
    assert rejected.returncode != 0
    assert "--rename" in rejected.stderr
    done = ctl_at(
        node.url, "topic", "undelete", topic, "--id", row["topic_id"], "--rename", "-o", "json"
    )
    assert "group offsets do not follow the topic" in done.stderr
    name = json.loads(done.stdout)["name"]
    assert read_pages(http, name)[0] == old
    assert slot_of(name, 0) == http.get(f"/v1/topics/{name}").json()["partitions"][0]["slot"]


def test_groups_keep_their_offsets_or_sprawlctl_warns(node, http, topic):
    group = f"/v1/consumer-groups/{topic}"

    def commit(offset):
        body = {"topic": topic, "to": f"offset:{offset}"}
        http.post(f"{group}/offsets:reset", json=body).raise_for_status()

    def restore(*options):
        done = ctl_at(node.url, "topic", "undelete", topic, *options)
        assert done.returncode == 0, done.stderr
        return done.stderr, [
            one["committed_offset"] for one in http.get(group).json()["partitions"]
        ]

    publish_keyed(http, topic, "old", 3)
    commit(2)
    old_id = delete(http, topic)
    assert restore("--rename") == ("", [2])
    delete(http, topic)
    publish_keyed(http, topic, "new", 1)
    commit(1)
    delete(http, topic)
    warning, offsets = restore("--id", old_id)
    assert "was reused" in warning and offsets == []


def test_a_name_without_room_for_the_suffix_is_recovered_by_id(http, topic):
    topic = topic.ljust(TOPIC_BYTES_MAX, "x")
    old = publish_keyed(http, topic, "old", 1)
    old_id = delete(http, topic)
    publish_keyed(http, topic, "new", 1)
    assert f"topic_id={old_id}" in undelete(http, topic, rename=True).json()["detail"]
    delete(http, topic)
    undelete(http, topic, topic_id=old_id).raise_for_status()
    assert read_pages(http, topic)[0] == old


@pytest.mark.medium
def test_exchanged_topics_survive_a_restart(start):
    """Recovery applies topic records in the order of their random ids, hence the many topics."""
    node = start()
    with httpx.Client(base_url=node.url, timeout=60) as http:
        ids = {}
        for name in (f"t{number}" for number in range(12)):
            publish_keyed(http, name, "old", 1)
            ids[name] = delete(http, name)
            publish_keyed(http, name, "new", 1)
        to_disk(node, "t11")
        for name, old_id in ids.items():
            delete(http, name)
            undelete(http, name, topic_id=old_id).raise_for_status()
        assert node.stop() == 0
        node.start()
        assert [read_pages(http, name)[0] for name in ids] == [["old0"]] * len(ids)


@pytest.mark.long
def test_a_renamed_topic_keeps_all_tiers_and_its_backlog_across_restarts(start, tmp_path):
    node = start(**settings_of(f"file://{tmp_path}/objects", "undelete"))
    with httpx.Client(base_url=node.url, timeout=60) as http:
        resize(http, "t", 3)
        http.put("/v1/subscriptions/s", json={"topics": ["t"]}).raise_for_status()
        acked = publish_keyed(http, "t", "acked", 5)
        assert drain(http, "s", 5) == acked
        backlog = publish_keyed(http, "t", "cloud", 10)
        to_cloud(node, "t")
        backlog += publish_keyed(http, "t", "disk", 10)
        to_disk(node, "t")
        backlog += publish_keyed(http, "t", "memory", 10)
        delete(http, "t")
        new = publish_keyed(http, "t", "new", 4)
        assert node.stop() == 0
        node.start()
        name = undelete(http, "t", rename=True).json()["name"]
        for stop in (node.kill, node.stop):
            stop()
            node.start()
            assert (read_pages(http, name)[0], read_pages(http, "t")[0]) == (acked + backlog, new)
            new += publish_keyed(http, "t", f"post-{stop.__name__}", 1)
            to_cloud(node, "t")
        assert drain(http, "s", 36) == backlog + new
