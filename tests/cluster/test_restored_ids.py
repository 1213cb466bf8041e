"""The offsets that a restore skips, in partitions that are added, promoted or purged later."""

import httpx
import pytest

from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, call, publish, retry_unavailable
from tests.support.api.imports import IMPORT, SOURCE, import_body, record
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SOURCE_START = 5 << 32
ADDED = range(1, 8)


def publish_offset(node, topic, partition):
    options = {"params": {"partition": partition}, "headers": {"Idempotency-Key": f"p{partition}"}}
    response = retry_unavailable(lambda: publish(node, topic, "new", **options))
    assert response.is_success, response.text
    return response.json()["offset"]


def import_record(node, partition, end, start=0):
    body = import_body(end, [record(max(end, start))], start=start)
    url = f"{node.url}/v1/topics/copy/messages?partition={partition}"
    httpx.post(url, content=body, headers=IMPORT, timeout=60).raise_for_status()


def read_offsets(node, topic, partition):
    offsets, place, is_done = [], f"earliest&partition={partition}", False
    while not is_done:
        page = ask(node, f"/v1/topics/{topic}/messages?from={place}")
        assert not page.get("gaps")
        offsets += [message["offset"] for message in page["messages"]]
        place, is_done = f"cursor:{page['cursor']}&partition={partition}", page["up_to_date"]
    return offsets


@pytest.mark.parametrize("nodes_count", [1, 4])
def test_added_partitions_and_promoted_mirrors_skip_lost_offsets(nodes, tmp_path, nodes_count):
    original = nodes.start("original")
    call(original, "PUT", "topics/grown")
    call(original, "PUT", "topics/copy", mirror=SOURCE, partitions=2, durability="disk")
    import_record(original, 1, 0)
    create_backup(original, tmp_path / "backup")
    call(original, "PUT", "topics/grown", partitions=ADDED.stop)
    assert [publish_offset(original, "grown", at) for at in ADDED] == [0] * len(ADDED)
    import_record(original, 0, 0, start=SOURCE_START)
    import_record(original, 1, 1)
    original.kill()

    node = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    cluster = [node, *(nodes.start(f"n{number}", node) for number in range(1, nodes_count))]
    if nodes_count > 1:
        until_settled(cluster)
    call(node, "PUT", "topics/grown", partitions=ADDED.stop)
    call(node, "POST", "topics/copy:promote")
    lost = {("grown", at): 0 for at in ADDED} | {("copy", 0): SOURCE_START, ("copy", 1): 1}
    offsets = {partition: publish_offset(node, *partition) for partition in lost}
    assert all(offsets[partition] > offset for partition, offset in lost.items()), offsets

    if nodes_count == 1:
        node.kill()
        node.start()
    for partition, offset in offsets.items():
        restored = [0] if partition == ("copy", 1) else []
        assert read_offsets(cluster[-1], *partition) == [*restored, offset]
    following = retry_unavailable(lambda: publish(node, "copy", "next", params={"partition": 0}))
    assert following.json()["offset"] == offsets["copy", 0] + 1
    call(node, "PUT", "topics/new", partitions=2)
    assert publish_offset(node, "new", 1) == 0


@pytest.mark.parametrize("nodes_count", [1, 4])
def test_a_lost_cursor_diverges_after_the_log_start_has_passed_the_skip(
    nodes, tmp_path, nodes_count
):
    original, path = nodes.start("original"), "/v1/topics/t/messages?wait=0"
    call(original, "PUT", "topics/t", partitions=ADDED.stop)
    create_backup(original, tmp_path / "backup")
    for at in range(ADDED.stop):
        publish_offset(original, "t", at)
    cursor = ask(original, f"{path}&from=latest")["cursor"]
    original.kill()

    node = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    cluster = [node, *(nodes.start(f"n{number}", node) for number in range(1, nodes_count))]
    if nodes_count > 1:
        until_settled(cluster)
    offsets = [publish_offset(node, "t", at) for at in range(ADDED.stop)]
    call(node, "POST", "topics/t:purge", below=offsets)
    until(lambda: all(one["low_offset"] for one in ask(node, "/v1/topics/t")["partitions"]))

    url = f"{node.url}{path}&from=cursor:{cursor}"
    error = retry_unavailable(lambda: httpx.get(url, timeout=60)).json()
    assert error["code"] == "cursor_diverged"
    page, found = error, []
    while not page.get("up_to_date"):
        page = ask(node, f"{path}&from=cursor:{page['cursor']}")
        assert not page.get("gaps")
        found += [message["offset"] for message in page["messages"]]
    assert sorted(found) == sorted(offsets)
