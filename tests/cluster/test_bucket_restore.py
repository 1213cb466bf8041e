"""A restore from the bucket returns topics and subscriptions as they last were."""

import json
import signal

import httpx
import pytest

from sprawl._native import state_entries
from sprawl.cloud.commit.metadata import decode_metadata
from sprawl.cloud.store.layout import METADATA_KEY, RECEIPTS_PREFIX, unpack_values
from sprawl.log.checkpoint.kinds import RECEIPTS_KIND
from tests.cluster.uploads import move, restore
from tests.support.api.calls import ask, call, payloads, publish, retry_unavailable, store
from tests.support.api.tiers import partition, to_disk
from tests.support.api.transactions import commit
from tests.support.cloud.credentials_server import credentials_server, restricted_credentials
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import minio_place, restored, to_cloud
from tests.support.cloud.tier import settings_of as s3_settings
from tests.support.cloud.transactions import until_uploaded
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.process import READY_S
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

__all__ = ["minio_place"]  # fixture


def topics(node):
    names = [topic["name"] for topic in ask(node, "/v1/topics")["topics"]]
    details = {name: ask(node, f"/v1/topics/{name}") for name in names}
    for topic in details.values():
        del topic["config"]["replicas"]  # derived from the size of the cluster
    return {name: (topic["topic_id"], topic["config"]) for name, topic in details.items()}


def wait_for_snapshot(objects, topic):
    def has_topic():
        snapshots = [decode_metadata(path.read_bytes()) for path in objects.rglob(METADATA_KEY)]
        return any(r.endswith(topic.encode()) for s in snapshots for r in s.topics.values())

    until(has_topic)


def start_restored(nodes, name, objects):
    node = nodes.make(name, **settings_of(objects))
    restore(node)
    node.start()
    return node


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.long)])
def test_topic_changes_after_the_last_upload_are_restored(nodes, tmp_path, size):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    peers = [nodes.start(f"peer{n}", node, **settings_of(objects)) for n in range(1, size)]
    if peers:
        until_all_vote([node, *peers])
        until_settled([node, *peers])
    for name in ("a", "deleted", "reused"):
        store(node, name, "old")
    move(node, objects, 3)
    if peers:
        # The next coordinator has to take over the snapshot.
        assert node.stop() == 0
        node = peers[-1]
    call(node, "PUT", "topics/a", partitions=4, ttl_s=86_400)
    call(node, "DELETE", "topics/deleted")
    call(node, "DELETE", "topics/reused")
    call(node, "PUT", "topics/reused", partitions=2)
    call(node, "PUT", "topics/empty", partitions=3)
    wait_for_snapshot(objects, "empty")
    expected = topics(node)
    assert set(expected) == {"a", "reused", "empty"}
    for running in peers or [node]:
        running.kill()

    node = start_restored(nodes, "restored", objects)
    assert topics(node) == expected
    assert (payloads(node, "a"), payloads(node, "reused")) == (["old"], [])
    call(node, "POST", "topics/deleted:undelete")
    assert payloads(node, "deleted") == ["old"]

    # Only restored topics can have lost messages, so a restart gives a new one no gap.
    call(node, "PUT", "topics/later", partitions=1)
    assert node.stop() == 0
    node.start()
    assert partition(node, "later")["high_offset"] == 0
    assert ask(node, "/v1/topics/empty")["partitions"][0]["high_offset"] >= 1 << 24


@pytest.mark.parametrize("size", [1, pytest.param(4, marks=pytest.mark.long)])
@pytest.mark.long
def test_retried_transactions_are_stored_once_after_a_restore(nodes, tmp_path, size):
    def pair(key):
        return [{"topic": "a", "partition": number, "payload": key} for number in (0, 1)]

    def uploaded_receipts_count():
        paths = objects.glob(f"*/sprawl/*/{RECEIPTS_PREFIX}*/[0-9]*")
        values = [value for path in paths for value in unpack_values(path.read_bytes())]
        names = {name for value in values for name, _ in state_entries(value)}
        return sum(name[3:4] == RECEIPTS_KIND for name in names)

    def checkpoint(count):
        for one in members:
            to_disk(one, "a")
        return uploaded_receipts_count() == count

    objects, keys = tmp_path / "objects", [str(number) for number in range(12)]
    settings = settings_of(objects)
    members = (
        start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("n0", **settings)]
    )
    node = members[0]
    call(node, "PUT", "topics/a", partitions=2)
    receipts = [commit(node, pair(key), key) for key in keys]
    move(node, objects, 2 * len(keys))
    until_uploaded(objects, 2 * len(keys))
    commit(node, pair("lost"), "lost")
    until(lambda: checkpoint(len(keys) + 1), interval_s=1)
    for one in members:
        one.kill()

    node = start_restored(nodes, "restored", objects)
    assert [commit(node, pair(key), key) for key in keys] == receipts
    commit(node, pair("lost"), "lost")
    assert sorted(payloads(node, "a")) == sorted([*keys, "lost"] * 2)


@pytest.mark.long
@pytest.mark.parametrize(("size", "at_once"), [(1, True), (3, True), (4, True), (4, False)])
def test_changes_just_before_all_nodes_stop_are_restored(nodes, tmp_path, size, at_once):
    objects = tmp_path / "objects"
    cluster = start_sharded(nodes, size, **settings_of(objects))
    node, names = cluster[0], [f"work-{number}" for number in range(8)]
    for name in ("a", "deleted"):
        store(node, name, "old")
    move(node, objects, 2)
    for name in names:
        call(node, "PUT", f"subscriptions/{name}", topics=["a"])
    call(node, "DELETE", "topics/deleted")
    call(node, "PUT", "topics/new", partitions=2)
    for node in cluster:
        node.signal(signal.SIGTERM)
        if not at_once:
            node.wait(READY_S)
    assert [node.wait(READY_S) for node in cluster] == [0] * size

    node = start_restored(nodes, "restored", objects)
    assert set(topics(node)) == {"a", "new"}
    assert [one["name"] for one in ask(node, "/v1/subscriptions")["subscriptions"]] == names


def test_subscriptions_are_restored_and_do_not_count_the_offset_jump(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    call(node, "PUT", "topics/a", partitions=4, ttl_s=3600, retention={"count": 100})
    call(node, "PUT", "subscriptions/removed", topics=["a"])
    store(node, "a", "uploaded")
    move(node, objects, 1)
    call(node, "DELETE", "subscriptions/removed")
    call(node, "PUT", "subscriptions/work", topics=["a"], **{"from": "earliest"})
    store(node, "a", "never uploaded")
    call(node, "PUT", "subscriptions/ahead", topics=["a"], **{"from": "latest"})
    assert node.stop() == 0

    node = start_restored(nodes, "restored", objects)
    assert httpx.get(f"{node.url}/v1/subscriptions/removed").status_code == 404
    store(node, "a", "new")
    for name, expected in (("work", {"uploaded", "new"}), ("ahead", {"new"})):
        assert ask(node, f"/v1/subscriptions/{name}")["backlog"] <= 2  # an upper estimate
        pulled = set()
        while pulled != expected:
            page = call(node, "POST", f"subscriptions/{name}:pull", max=9, wait_s=10).json()
            assert page["messages"] or page.get("gaps")
            pulled |= {message["payload"] for message in page["messages"]}
        assert ask(node, f"/v1/subscriptions/{name}")["lost"] == 0


@pytest.mark.long
def test_subscriptions_are_restored_after_a_shutdown_with_an_open_lease(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    call(node, "PUT", "topics/a", partitions=1)
    for payload in ("acked", "last"):
        store(node, "a", payload)
    move(node, objects, 2)
    call(node, "PUT", "subscriptions/work", topics=["a"], lease_s=2, **{"from": "earliest"})
    page = call(node, "POST", "subscriptions/work:pull", max=1, wait_s=10, lease_s=60).json()
    call(node, "POST", "subscriptions/work:ack", ack_ids=[page["messages"][0]["ack_id"]])
    # The shutdown appends this lease to the log after the last request has ended.
    assert call(node, "POST", "subscriptions/work:pull", wait_s=10).json()["messages"]
    assert node.stop() == 0

    node = start_restored(nodes, "restored", objects)
    pulled = []
    while "last" not in pulled:
        page = call(node, "POST", "subscriptions/work:pull", wait_s=10).json()
        assert page["messages"] or page.get("gaps")
        pulled += [message["payload"] for message in page["messages"]]
    assert pulled == ["last"]


@pytest.mark.long
def test_messages_removed_by_retention_stay_removed(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    for payload in "xyz":
        store(node, "a", payload)
    move(node, objects, 3)
    call(node, "PUT", "topics/a", retention={"count": 1})
    until(lambda: payloads(node, "a") == ["z"])
    call(node, "PUT", "topics/a", retention={"count": 100})
    assert node.stop() == 0
    node = start_restored(nodes, "restored", objects)
    assert payloads(node, "a") == ["z"]

    # When retention overtakes a subscription, only "z" and "v" count as lost, not the offset jump.
    call(node, "PUT", "subscriptions/slow", topics=["a"], **{"from": "earliest"})
    for payload in "vw":
        store(node, "a", payload)
    call(node, "PUT", "topics/a", retention={"count": 1})
    until(lambda: payloads(node, "a") == ["w"])
    call(node, "POST", "subscriptions/slow:pull", max=9)
    assert ask(node, "/v1/subscriptions/slow")["lost"] == 2


@pytest.mark.long
def test_repeated_restores_without_segments_do_not_reuse_offsets(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    for name in ("second", "third"):
        store(node, "a", "never uploaded")
        call(node, "PUT", f"topics/{name}", partitions=1)
        wait_for_snapshot(objects, name)
        end = partition(node, "a")["high_offset"]
        node.kill()
        node = start_restored(nodes, name, objects)
        assert partition(node, "a")["high_offset"] > end


@pytest.mark.long
@pytest.mark.needs("minio")
def test_node_and_cli_work_with_a_role_and_the_minimal_policy(nodes, tmp_path, minio_place):
    keys = restricted_credentials(minio_place, minio_place.bucket)
    with credentials_server(keys, tmp_path) as server:
        settings = s3_settings(minio_place.url, minio_place.bucket) | server.variables("oidc")
        node = nodes.start("first", **settings)
        store(node, "a", "kept")
        to_cloud(node, "a")
        assert node.stop() == 0
        assert "degraded" not in node.log.read_text()
        assert json.loads(ctl_tier(settings, "verify").stdout)["faults"] == 0
        node = nodes.make("restored", **settings)
        assert restored(settings, node.directory, node.bind_port)["metadata"]
        node.start()
        assert payloads(node, "a") == ["kept"]


@pytest.mark.long
def test_nodes_that_join_after_a_restore_take_over_its_data(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = nodes.start("first", **settings_of(objects))
    call(node, "PUT", "topics/empty", partitions=1)
    store(node, "a", "old")
    call(node, "PUT", "subscriptions/work", topics=["a"], **{"from": "earliest"})
    move(node, objects, 1)
    assert node.stop() == 0

    node = start_restored(nodes, "restored", objects)
    ends = {name: partition(node, name)["high_offset"] for name in ("a", "empty")}
    peers = [nodes.start(f"peer{n}", node, **settings_of(objects)) for n in range(2)]
    until_all_vote([node, *peers])
    until(lambda: all(m["replicas"] == 4_096 for m in ask(node, "/v1/cluster")["members"]))
    assert node.stop() == 0
    for name, end in ends.items():
        assert retry_unavailable(lambda name=name: publish(peers[0], name, "new")).is_success
        until(lambda name=name, end=end: partition(peers[0], name)["high_offset"] == end + 1)
    assert payloads(peers[0], "a") == ["old", "new"]
    page = call(peers[0], "POST", "subscriptions/work:pull", max=1, wait_s=10).json()
    assert page["messages"][0]["payload"] == "old"
