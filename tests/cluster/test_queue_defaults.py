"""The default start position, the default partitioner, and changes that move compacted keys."""

from contextlib import closing

import httpx
import pytest
from aiokafka.partitioner import DefaultPartitioner

from sprawl.client.sync import Client
from sprawl.errors import Conflict
from tests.faults.faults import set_clock
from tests.support.api.calls import ask, call, store
from tests.support.needs import faked_clock, faketime
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)],
)
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("defaults"))) as nodes:
        yield [nodes.start("n0")] if request.param == 1 else start_sharded(nodes, 4)
        for node in nodes.all:
            assert "Traceback" not in node.log.read_text()


def subscribe(node, name, *topics, method="PUT", **fields):
    """Create or edit a subscription, and return its backlog."""
    return call(node, method, f"subscriptions/{name}", topics=topics, **fields).json()["backlog"]


def test_only_the_first_subscription_gets_earlier_jobs(cluster):
    for number in range(8):
        topic = f"first-{number}"
        store(cluster[0], topic, "job")
        subscribe(cluster[-1], topic, topic)
        (message,) = call(cluster[0], "POST", f"subscriptions/{topic}:pull", wait_s=30).json()[
            "messages"
        ]
        assert message["payload"] == "job"
    assert subscribe(cluster[-1], "second", "first-0") == 0
    for query in ("", "?replace=true"):
        assert subscribe(cluster[-1], f"first-0{query}", "first-0") == 1
    assert ask(cluster[0], "/v1/subscriptions/first-0")["config"]["from"] == "earliest"


def test_each_topic_gets_its_own_start(cluster):
    node = cluster[-1]
    for topic in ("own.unread", "own.read", "own.grouped", "own.added", "matched.a", "legacy"):
        call(node, "PUT", f"topics/{topic}", partitions=3)
        store(node, topic, "job", params={"partition": 0})
    subscribe(node, "reader", "own.read")
    commit = {"topic": "own.grouped", "group_id": "readers", "offset": 1}
    httpx.post(f"{node.url}/offsets", json=commit, timeout=60).raise_for_status()
    topics = "own.unread", "own.read", "own.grouped", "matched.*"
    assert subscribe(node, "mixed", *topics) == 1
    assert subscribe(node, "mixed", *topics, "own.added", method="PATCH") == 2
    legacy = httpx.post(f"{node.url}/subscribe", json={"topic": "legacy"}, timeout=60).json()["id"]
    assert ask(node, f"/v1/subscriptions/{legacy}")["backlog"] == 0


@pytest.mark.long
@pytest.mark.needs("faketime")
def test_older_messages_need_an_explicit_start(tmp_path):
    clock = tmp_path / "clock"
    settings = {"FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_NO_CACHE": "1"}
    set_clock(clock, -7_200)
    with NodeProcess(
        tmp_path / "data", tmp_path / "log", faked_clock(faketime()) | settings
    ) as node:
        node.start()
        store(node, "history", "old")
        assert node.stop() == 0
        set_clock(clock, 0)
        node.start()
        store(node, "history", "new")
        with (
            Client(node.url) as client,
            pytest.raises(Conflict, match="set from to earliest"),
            client.subscription("work", topics=["history"]) as work,
        ):
            work.pull()
        assert subscribe(node, "work", "history", **{"from": "earliest"}) == 2
        assert subscribe(node, "second", "history") == 0


@pytest.mark.parametrize("is_auto_created", [False, True])
def test_a_new_topic_places_keys_as_kafkas_java_client_does(cluster, is_auto_created):
    node, topic, partitions = cluster[-1], f"hashed-{is_auto_created}", list(range(7))
    if is_auto_created:
        store(node, topic, "first")
    call(node, "PUT", f"topics/{topic}", partitions=len(partitions))
    with Client(node.url) as client:
        for key in (b"key-%d" % number for number in range(20)):
            expected = DefaultPartitioner()(key, partitions, partitions)
            assert client.publish(topic, "x", key=key).partition == expected


def test_an_edit_keeps_the_partitioner(cluster):
    call(cluster[-1], "PUT", "topics/older", partitioner="xxh3")
    edited = call(cluster[-1], "PUT", "topics/older", partitions=2).json()
    assert edited["config"]["partitioner"] == "xxh3"


def test_the_keys_of_a_compacted_topic_move_only_by_force(cluster):
    node = cluster[-1]
    call(node, "PUT", "topics/state", cleanup_policy="compact", partitioner="murmur2")
    call(node, "PUT", "topics/state", partitions=2)
    store(node, "state", "value", headers={"Sprawl-Key": "k"}, params={"partition": 1})
    for query in ("", "?dry_run=true"):
        for change in ({"partitions": 4}, {"partitioner": "xxh3"}):
            response = httpx.put(f"{node.url}/v1/topics/state{query}", json=change, timeout=60)
            assert response.status_code == 409 and "?force=true" in response.text
    call(node, "PUT", "topics/state", partitions=2, partitioner="murmur2")
    assert ctl(node, "topic", "edit", "state", "--partitions=4", "--force").returncode == 0
    assert ask(node, "/v1/topics/state")["config"]["partitions"] == 4
