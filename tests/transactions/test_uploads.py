"""An open transaction delays only the uploads of its own slots, and the tools name it."""

import json

import httpx
import pytest

from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import call, payloads
from tests.support.api.tiers import tiers
from tests.support.cloud.queries import BUCKET, rows_of, settings_of
from tests.support.cloud.transactions import (
    nodes,
    request_upload,
    start,
    start_producer,
    until_uploaded,
)
from tests.support.nodes.sprawlctl import ctl_tier, run_ctl
from tests.support.polling import until

__all__ = ["nodes"]

pytestmark = [pytest.mark.long, pytest.mark.needs("duckdb")]


def publish_and_upload(node, value):
    for topic in ("orders", "payments"):
        url = f"{node.url}/v1/topics/{topic}/messages?partition=0"
        httpx.post(url, content=value, timeout=60).raise_for_status()
    request_upload(node)


def uploaded(objects, topic):
    query = 'select topic, decode(value) from messages order by partition, "offset"'
    return [value for name, value in rows_of(objects, query) if name == topic]


def assert_only_in_bucket(cluster, objects, **expected):
    until_uploaded(objects, sum(map(len, expected.values())))
    for node in cluster:
        until(lambda node=node: request_upload(node) or not tiers(node)["disk"]["messages"])
        assert tiers(node)["cloud"]["state"] == "ok"
    for topic, values in expected.items():
        assert payloads(cluster[0], topic) == uploaded(objects, topic) == values
    assert ctl_tier(settings_of(objects), "verify").returncode == 0


@pytest.mark.parametrize("size", [1, 4])
def test_other_topics_are_uploaded_and_the_transaction_is_named(nodes, tmp_path, size):
    cluster = start(nodes, size, **settings_of(objects := tmp_path / "objects"))
    first, second = (start_producer(cluster, version) for version in (1, 2))
    assert not first.send("orders", "committed")
    publish_and_upload(cluster[0], "a")
    assert not second.send("orders", "aborted")
    publish_and_upload(cluster[0], "b")
    until_uploaded(objects, 2)
    assert (uploaded(objects, "orders"), uploaded(objects, "payments")) == ([], ["a", "b"])

    moved = run_ctl("tier", "move", "--to", "cloud", "-o", "json", "-n", cluster[-1].url)
    assert (moved.returncode, json.loads(moved.stdout)["status"]) == (1, "partial")
    assert first.name in moved.stderr and second.name in moved.stderr
    blocked = until(lambda: [one for one in cluster if tiers(one)["cloud"]["state"] == "blocked"])
    assert first.name in run_ctl("tier", "status", "-o", "table", "-n", blocked[0].url).stdout
    until(lambda: first.name in run_ctl("doctor", "-n", cluster[-1].url).stdout)

    assert not first.commit()
    until_uploaded(objects, 4)
    assert uploaded(objects, "orders") == ["committed", "a"]
    assert not second.abort()
    assert_only_in_bucket(cluster, objects, orders=["committed", "a", "b"], payments=["a", "b"])
    assert run_ctl("tier", "move", "--to", "cloud", "-n", cluster[-1].url).returncode == 0


def test_a_restart_neither_drops_nor_duplicates_deferred_messages(nodes, tmp_path):
    node = nodes.make("n0", **settings_of(objects := tmp_path / "objects"))
    node.tolerates_stalls = False
    node.start()
    call(node, "PUT", "topics/orders", partitions=1)
    assert not (producer := start_producer([node], 2)).send("orders", "committed")
    publish_and_upload(node, "a")
    until_uploaded(objects, 1)
    publish_and_upload(node, "b")
    # This window is complete, although the earlier ones are not.
    httpx.post(
        f"{node.url}/v1/topics/payments/messages", content="c", timeout=60
    ).raise_for_status()
    request_upload(node)
    until(lambda: uploaded(objects, "payments") == ["a", "b", "c"])
    node.kill()
    node.start()
    assert not producer.commit()
    request_upload(node)
    assert_only_in_bucket([node], objects, orders=["committed", "a", "b"], payments=["a", "b", "c"])


def test_uploaded_windows_leave_the_disk_when_the_deferred_messages_are_purged(nodes, tmp_path):
    (node,) = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    assert not start_producer([node], 2).send("orders", "open")
    request_upload(node)
    httpx.post(
        f"{node.url}/v1/topics/payments/messages", content="a", timeout=60
    ).raise_for_status()
    request_upload(node)
    until_uploaded(objects, 1)
    # The purge of a live topic would stop at the open transaction.
    call(node, "DELETE", "topics/orders")
    call(node, "POST", "topics/orders:purge")
    until(lambda: not tiers(node)["disk"]["messages"])
    assert (payloads(node, "payments"), tiers(node)["cloud"]["state"]) == (["a"], "ok")


def test_a_backup_has_each_message_of_a_partly_uploaded_window_once(nodes, tmp_path):
    (node,) = start(nodes, 1, **settings_of(objects := tmp_path / "objects"))
    assert not start_producer([node], 2).send("orders", "open")
    publish_and_upload(node, "a")
    until_uploaded(objects, 1)
    create_backup(node, tmp_path / "backup")
    node.kill()
    copy = nodes.make("restored", **settings_of(objects := tmp_path / "new-objects"))
    bucket = ("--s3-endpoint", f"file://{objects}", "--s3-bucket", BUCKET)
    restore_and_start(copy, tmp_path / "backup", *bucket)
    request_upload(copy)
    assert_only_in_bucket([copy], objects, orders=["a"], payments=["a"])
