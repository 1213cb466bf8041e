"""Read positions stay valid when compaction removes the first records of a partition."""

import pytest

from tests.support.api.calls import ask, call
from tests.support.api.compaction import offsets_after_compaction, start, write
from tests.support.api.tiers import to_disk
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.tier import minio_place, restored
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import values
from tests.support.nodes.cluster import nodes
from tests.support.polling import until
from tests.support.ports import free_port

__all__ = ["cloud", "minio_place", "nodes"]  # fixtures


def compact_head(node, move):
    """Remove offsets 0 to 2 of four. Return a cursor at offset 1."""
    call(node, "PUT", "topics/state", cleanup_policy="compact")
    write(node, "state", "a=1")
    cursor = ask(node, "/v1/topics/state/messages?from=earliest")["cursor"]
    for changes in (["a=2"], ["a=3", "a=4"]):
        write(node, "state", *changes)
        move(node)
    until(lambda: offsets_after_compaction(node, "state") == [3])
    assert offsets_after_compaction(node, "state") == [3]
    return cursor


def assert_resumes(node, cursor):
    with connect(node) as wire:
        fetched = wire.fetch("state", 1)
    assert (fetched.error_code, values(fetched)) == (0, [b"4"])
    page = ask(node, f"/v1/topics/state/messages?from=cursor:{cursor}")
    assert [message["offset"] for message in page["messages"]] == [3]
    assert not [gap for gap in page.get("gaps", ()) if gap["from"] < 3]


@pytest.mark.long
def test_a_position_in_a_compacted_head_survives_a_restart(nodes):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()))
    cursor = compact_head(node, lambda node: to_disk(node, "state"))
    assert_resumes(node, cursor)
    node.kill()
    node.start()
    assert_resumes(node, cursor)


@pytest.mark.long
@pytest.mark.needs("minio")
def test_a_position_in_a_compacted_head_survives_a_restore(nodes, cloud):
    settings = cloud.settings | {"SPRAWL_KAFKA_PORT": str(free_port())}
    node = start(nodes, "a", **settings)
    cursor = compact_head(node, upload)
    assert_resumes(node, cursor)
    node.kill()
    node.start()
    assert_resumes(node, cursor)
    node.stop()
    copy = nodes.make("restored", **settings)
    restored(cloud.settings, copy.directory, copy.bind_port)
    copy.start()
    assert_resumes(copy, cursor)
