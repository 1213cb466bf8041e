"""Recover a lost node's uploaded messages from its bucket with ``sprawlctl tier restore``."""

import json
import subprocess
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.api.tiers import WAIT_S, Start, ask, partition, post, publish, put, read, tiers
from tests.support.cloud.tier import (
    KINDS,
    cloud,
    minio_place,
    node_in_directory,
    restored,
    s3s_place,
    to_cloud,
)
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.nodes.sprawlctl import ctl_offline, ctl_tier

__all__ = ["cloud", "minio_place", "s3s_place"]  # fixtures

LOST_OFFSETS = 1 << 24
pytestmark = pytest.mark.parametrize("kind", KINDS)


def sub(node: NodeProcess, topic: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Read a whole topic, one line per message."""
    return ctl_offline(
        {}, "sub", topic, "-n", node.url, "--from=earliest", "-e", "-o=ndjson", *options
    )


def messages(node: NodeProcess, topic: str) -> list[dict[str, Any]]:
    found = read(node, topic).json()["messages"]
    assert isinstance(found, list)
    return found


@pytest.mark.long
def test_uploaded_messages_are_restored_and_rest_is_a_gap(
    start: Start, cloud: dict[str, str], tmp_path: Path
) -> None:
    node = start(**cloud)
    put(node, "a", partitions=2, ttl_s=86_400)
    for number in range(40):
        post(node, "/publish", {"topic": "a", "payload": f"{number}", "key": f"k{number % 7}"})
    publish(node, "b", 3)
    to_cloud(node, "a")
    to_cloud(node, "b")
    kept, config = messages(node, "a"), ask(node, "/v1/topics/a")["config"]
    publish(node, "b", 2)  # on disk but never uploaded
    node.kill()
    assert ctl_tier(cloud, "verify").returncode == 0

    with node_in_directory(node, tmp_path / "again") as new:
        report = restored(cloud, new.directory, new.bind_port)
        assert (report["records"], report["topics"], report["unfinished_builds"]) == (43, 2, 0)
        assert report["newest"] >= max(message["timestamp"] for message in kept)[:19]
        new.start()
        assert messages(new, "a") == kept
        assert ask(new, "/v1/topics/a")["config"] == config
        reported = ask(new, "/store")
        assert (reported["memory"]["messages"], reported["disk"]["messages"]) == (0, 0)
        assert reported["cloud"]["messages"] == 43
        assert not reported["cloud"]["degraded"]
        one = ask(new, f"/v1/messages/{kept[0]['id']}")
        assert one["payload"] == kept[0]["payload"]

        publish(new, "b", 1)
        page = read(new, "b").json()
        *offsets, resumed = (message["offset"] for message in page["messages"])
        assert offsets == [0, 1, 2] and resumed >= 3 + LOST_OFFSETS
        assert [(gap["from"], gap["to"]) for gap in page["gaps"]] == [(3, resumed)]

        done = sub(new, "b")
        assert (done.returncode, len(done.stdout.splitlines())) == (1, 3)
        assert f"offsets 3 to {resumed - 1} of partition 0 (damaged)" in done.stderr
        done = sub(new, "b", "--skip-gaps")
        assert (done.returncode, len(done.stdout.splitlines()), done.stderr) == (0, 4, "")
        last = ctl_offline({}, "sub", "b", "-n", new.url, "--last=3", "-e", "-o=ndjson")
        assert last.stdout.splitlines() == done.stdout.splitlines()[1:]
        assert (last.returncode, last.stderr) == (0, "warning: skipped lost offsets in b/0\n")


@pytest.mark.long
def test_restored_node_uploads_and_can_be_restored_again(
    start: Start, cloud: dict[str, str], tmp_path: Path
) -> None:
    node = start(**cloud)
    publish(node, "a", 10)
    to_cloud(node, "a")
    node.kill()
    for life in range(1, 3):
        node = node_in_directory(node, tmp_path / f"life-{life}")
        with node:
            report = restored(cloud, node.directory, node.bind_port)
            assert report["records"] == 10 * life
            node.start()
            assert len(messages(node, "a")) == 10 * life
            publish(node, "a", 10)
            end = partition(node, "a")["high_offset"]
            assert end >= 10 + life * (10 + LOST_OFFSETS)
            to_cloud(node, "a")
            assert len(messages(node, "a")) == 10 * (life + 1)
            node.kill()
            node.start()
            assert len(messages(node, "a")) == 10 * (life + 1)
            assert partition(node, "a")["high_offset"] == end
            assert node.stop() == 0
            node.start()
            assert partition(node, "a")["high_offset"] == end
            publish(node, "a", 1)
            assert partition(node, "a")["high_offset"] == end + 1
            node.kill()
        done = ctl_tier(cloud, "verify")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["records"] == 10 * (life + 1)


@pytest.mark.long
def test_first_restored_node_to_start_owns_bucket(
    start: Start, cloud: dict[str, str], tmp_path: Path
) -> None:
    node = start(**cloud)
    publish(node, "a", 3)
    to_cloud(node, "a")
    assert node.stop() == 0
    with (
        node_in_directory(node, tmp_path / "first") as first,
        node_in_directory(node, tmp_path / "second") as second,
    ):
        for one in (first, second):
            restored(cloud, one.directory, one.bind_port)
        # A restore alone does not transfer bucket ownership.
        node.start()
        assert tiers(node)["cloud"]["state"] == "ok"
        assert node.stop() == 0
        first.start()
        publish(first, "a", 1)
        to_cloud(first, "a")
        kept = messages(first, "a")
        assert first.stop() == 0
        for one in (node, second):
            with pytest.raises(StartFailed, match="holds objects of another log"):
                one.start()
        first.start()
        assert messages(first, "a") == kept and len(kept) == 4


@pytest.mark.long
def test_subscription_positions_are_restored(
    start: Start, cloud: dict[str, str], tmp_path: Path
) -> None:
    node = start(**cloud)
    publish(node, "a", 3)
    committed = {"topic": "a", "group_id": "g", "offset": 2}
    assert post(node, "/offsets", committed).status_code == 200
    config = {"topics": ["a"], "from": "earliest"}
    made = httpx.put(f"{node.url}/v1/subscriptions/work", json=config, timeout=WAIT_S)
    assert made.status_code == 201, made.text
    assert [message["offset"] for message in pulled(node, 2)] == [0, 1]
    to_cloud(node, "a")
    node.kill()
    with node_in_directory(node, tmp_path / "again") as new:
        restored(cloud, new.directory, new.bind_port)
        new.start()
        assert ask(new, "/offsets/a/g")["committed_offset"] == 2
        assert [message["offset"] for message in pulled(new, 9)] == [2]


def pulled(node: NodeProcess, count: int) -> list[dict[str, Any]]:
    """Pull and acknowledge messages from the subscription ``work``."""
    given = post(node, "/v1/subscriptions/work:pull", {"max": count, "wait_s": WAIT_S}).json()
    acked = {"ack_ids": [message["ack_id"] for message in given["messages"]]}
    assert post(node, "/v1/subscriptions/work:ack", acked).status_code == 200
    found = given["messages"]
    assert isinstance(found, list)
    return found
