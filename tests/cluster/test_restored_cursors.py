"""A cursor from before a restore never skips messages silently."""

import json
import shutil
import uuid

import httpx
import pytest

from sprawl._native import cursor_decode, cursor_encode
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import ask, retry_unavailable, store
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

READ = "/v1/topics/t/messages"
BATCH = "application/x-sprawl-batch"
NEW = [f"new-{number}" for number in range(5)]


def publish_and_read(node, texts):
    """Publish to partition 0 and return the cursor at the end of the topic."""
    for text in texts:
        store(node, "t", text, params={"partition": 0})
    return ask(node, f"{READ}?from=latest&wait=0")["cursor"]


def read_from(node, cursor):
    found, is_done = [], False
    while not is_done:
        page = ask(node, f"{READ}?from=cursor:{cursor}")
        found += [message["payload"] for message in page["messages"]]
        cursor, is_done = page["cursor"], page["up_to_date"]
    return found


def assert_diverged(node, cursor, unseen):
    response = retry_unavailable(
        lambda: httpx.get(f"{node.url}{READ}?from=cursor:{cursor}", timeout=60)
    )
    assert (response.status_code, response.json().get("code")) == (410, "cursor_diverged")
    assert read_from(node, response.json()["cursor"]) == unseen
    if unseen:
        headers = {"Accept": "text/event-stream", "Last-Event-ID": cursor}
        stream = httpx.get(f"{node.url}{READ}?limit={len(unseen)}", headers=headers, timeout=60)
        lines = [line for line in stream.text.splitlines() if '"partition"' in line]
        gap, *messages = (json.loads(line.removeprefix("data:")) for line in lines)
        assert gap == {"partition": 0, "from": 5, "to": 2, "reason": "restored"}
        assert [message["payload"] for message in messages] == unseen


def assert_subscription_rejects(node, name, stale, valid, unseen=NEW):
    def send(method, action="", **body):
        url = f"{node.url}/v1/subscriptions/{name}{action}"
        return retry_unavailable(lambda: httpx.request(method, url, json=body, timeout=60))

    def start(cursor):
        return {"from": f"cursor:{cursor}"}

    created = send("PUT", topics=["t"], **start(stale))
    assert send("POST", ":seek", **start(stale)).status_code == 404
    assert send("PUT", topics=["t"], **start(valid)).status_code == 201
    assert send("POST", ":seek", **start("bad")).json()["code"] == "invalid_cursor"
    assert send("POST", ":seek", **{"from": "latest"}).is_success
    for response in (created, send("POST", ":seek", **start(stale))):
        assert (response.status_code, response.json().get("code")) == (410, "cursor_diverged")
        assert send("POST", ":seek", **start(response.json()["cursor"])).is_success
        pulled = []
        while len(pulled) < len(unseen):
            messages = send("POST", ":pull", max=10, wait_s=30).json()["messages"]
            assert messages
            pulled += [message["payload"] for message in messages]
        assert pulled == unseen


def assert_binary_stream_ends(node, cursor):
    url = f"{node.url}{READ}?from=cursor:{cursor}&follow=true"
    response = retry_unavailable(lambda: httpx.get(url, headers={"Accept": BATCH}, timeout=30))
    assert (response.status_code, response.content) == (200, b"")


def restart(cluster, while_stopped=lambda _: None):
    for node in cluster:
        node.stop()
    for node in cluster:
        while_stopped(node.directory)
    for node in cluster:
        node.spawn()
    until(lambda: all(node.is_ready() for node in cluster))


def save_copy(directory):
    shutil.copytree(directory, directory.with_suffix(".copy"))


def put_copy_back(directory):
    shutil.rmtree(directory)
    directory.with_suffix(".copy").rename(directory)


@pytest.mark.long
@pytest.mark.parametrize("method", ["copy", "backup"])
def test_a_cursor_past_the_recovery_point_is_rejected(nodes, tmp_path, method):
    node = nodes.start("one")
    valid = publish_and_read(node, ["a", "b"])
    if method == "copy":
        restart([node], save_copy)
        stale = publish_and_read(node, ["lost"] * 3)
        restart([node], put_copy_back)
    else:
        create_backup(node, tmp_path / "backup")
        stale = publish_and_read(node, ["lost"] * 3)
        node = restore_and_start(nodes.make("two"), tmp_path / "backup")

    assert_diverged(node, stale, [])
    # The log's end is first below the cursor, then at it, then above it.
    for count, text in enumerate(NEW, 1):
        current = publish_and_read(node, [text])
        assert_diverged(node, stale, NEW[:count])
    assert_subscription_rejects(node, "memory", stale, valid)

    # After a restart the messages are only on disk.
    restart([node])
    assert_subscription_rejects(node, "disk", stale, valid)
    if method == "copy":
        assert_binary_stream_ends(node, stale)
    assert_diverged(node, stale, NEW)
    assert read_from(node, valid) == NEW
    assert read_from(node, current) == []
    ((topic_id, partition, _, offset),) = cursor_decode(valid)
    released = cursor_encode([(topic_id, partition, 1, offset)])
    assert read_from(node, released) == NEW


@pytest.mark.long
def test_sprawlctl_is_told_when_the_new_messages_are_in_the_cloud_tier(nodes, tmp_path):
    node = nodes.start("one", **settings_of(tmp_path / "objects"))
    valid = publish_and_read(node, ["a", "b"])
    restart([node], save_copy)
    stale = publish_and_read(node, ["lost"] * 3)
    restart([node], put_copy_back)
    publish_and_read(node, NEW)
    move_to("cloud", node, "t")
    assert_subscription_rejects(node, "cloud", stale, valid)
    assert_diverged(node, stale, NEW)
    assert read_from(node, valid) == NEW
    words = ("sub", "t", "--from", f"cursor:{stale}", "--end", "-o", "raw", "-n", node.url)
    assert "restored" in sprawlctl(*words, status=1).stderr
    assert sprawlctl(*words, "--skip-gaps").stdout.split() == NEW


@pytest.mark.long
def test_every_node_of_a_restored_cluster_rejects_the_cursor(nodes):
    cluster = start_sharded(nodes, 3, SPRAWL_STORAGE_MEMORY_TO_DISK_AGE="1")
    until_all_vote(cluster)
    url = f"{cluster[0].url}/v1/topics/t"
    assert retry_unavailable(lambda: httpx.put(url, json={"partitions": 3}, timeout=60)).is_success
    valid = publish_and_read(cluster[0], ["a", "b"])
    restart(cluster, save_copy)
    stale = publish_and_read(cluster[1], ["lost"] * 3)
    restart(cluster, put_copy_back)
    publish_and_read(cluster[2], NEW[:1])
    for node in cluster:
        assert_diverged(node, stale, NEW[:1])
    # The new message is only on disk, and the log ends before the cursor.
    restart(cluster)
    for number, node in enumerate(cluster):
        assert_subscription_rejects(node, f"short-{number}", stale, valid, NEW[:1])
    publish_and_read(cluster[2], NEW[1:])
    for node in cluster:
        assert_diverged(node, stale, NEW)
        assert read_from(node, valid) == NEW
    restart(cluster)

    def check(node):
        try:
            assert_subscription_rejects(node, f"disk-{uuid.uuid4()}", stale, valid)
            assert_binary_stream_ends(node, stale)
        except httpx.TransportError:
            # The node that stopped first may need a snapshot, and restarts itself to install it.
            return False
        return True

    for node in cluster:
        until(lambda node=node: check(node))
