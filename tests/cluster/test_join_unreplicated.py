"""Joining a diskless node that already has messages, and therefore does not replicate."""

from tests.support.api.calls import payloads, store

DISKLESS = {"SPRAWL_STORAGE_DISK_ENABLED": "false"}


def test_readiness_does_not_wait_for_replication_that_cannot_start(nodes):
    first = nodes.start("one", **DISKLESS)
    store(first, "t", "before")
    second = nodes.start("two", first, **DISKLESS)
    assert payloads(second, "t") == ["before"]
    assert "reporting ready with fewer replicas" not in second.log.read_text()
