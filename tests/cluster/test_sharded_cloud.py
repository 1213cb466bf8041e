"""The cloud tier and backups on five nodes, none of which stores every slot."""

import shutil

import httpx
import pytest

from sprawl._native import slot_of
from tests.cluster.backup_workload import assert_filled, bucket_options, call, fill, pull
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import ask, payloads, store
from tests.support.api.compaction import Changelog, compact, read
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.needs("duckdb"), pytest.mark.timeout(600)]


class Sharded:
    """A cluster that cleans up its bucket every second, without grace periods."""

    def __init__(self, nodes, objects):
        self.objects, self.nodes = objects, nodes
        self.settings = settings_of(objects) | {"NO_GRACE": "1"}
        self.cluster = start_sharded(nodes, 5, "compacting", **self.settings)

    @property
    def coordinator(self):
        return self.named(slot_rows(self.cluster[0])[0]["leader"])

    def named(self, name):
        return next(node for node in self.cluster if node.name == name)

    def topic(self, stem, accepts):
        """Return a topic name whose slot table entry is accepted."""
        rows = slot_rows(self.coordinator)
        names = (f"{stem}{number}" for number in range(10_000))
        return next(name for name in names if accepts(rows[slot_of(name, 0)]))

    def remote_topic(self, stem):
        coordinator = self.coordinator.name
        return self.topic(stem, lambda row: coordinator not in row["replicas"])

    def rows(self, topic):
        """Count a topic's rows in the bucket, including duplicates."""
        if not any(self.objects.rglob("*.parquet")):
            return 0
        counts = rows_of(self.objects, "select topic, count(*) from messages group by topic")
        return dict(counts).get(topic, 0)

    def upload(self, topic):
        """Move everything to the bucket with one request to the coordinator. Return new segments."""
        before = set(self.objects.rglob("*.parquet"))
        call(self.coordinator, "POST", "/store/tiers", {"topic": topic, "tier": "cloud"})
        for node in self.cluster:
            until(lambda node=node: not local_messages(node), timeout_s=120)
        return set(self.objects.rglob("*.parquet")) - before


def local_messages(node):
    return sum(tier["messages"] for tier in ask(node, "/v1/tiers")["tiers"][:2])


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded_cloud")
    nodes = Nodes(folder)
    try:
        yield Sharded(nodes, folder / "objects")
    finally:
        nodes.close()


def test_cleanup_deletes_only_segments_that_no_slot_needs(sharded):
    node, kept, purged = sharded.coordinator, *map(sharded.remote_topic, ("kept", "purged"))
    for topic in (kept, purged):
        store(node, topic, "x")
        segments = sharded.upload(topic)
        assert sharded.rows(topic) == 1
    (segment,) = segments
    call(node, "POST", f"/v1/topics/{purged}:purge", {})
    until(lambda: not segment.exists())
    assert (sharded.rows(kept), sharded.rows(purged)) == (1, 0)
    assert payloads(node, kept) == ["x"]
    sprawlctl("tier", "verify", *bucket_options(sharded.objects))


def test_leaders_compact_their_partitions_in_the_bucket(sharded):
    node = sharded.coordinator
    log = Changelog(node, tombstone_retention_s=0)
    for _ in range(2):
        log.write(node, 6)
        sharded.upload("state")
    expected = log.expected(keeps_tombstones=False)

    def is_compacted():
        for member in sharded.cluster:
            compact(member)
        return [read(node, "state", partition) for partition in (0, 1)] == expected

    until(is_compacted, timeout_s=120)
    log.check(node)


def test_backup_and_bucket_restore_include_every_slot(sharded, nodes, tmp_path):
    node, topics = sharded.cluster[-1], [f"saved{number}" for number in range(12)]
    fill(node)
    for topic in topics:
        store(node, topic, "uploaded")
    sharded.upload("jobs")
    for topic in topics:
        store(node, topic, "local")
    create_backup(node, tmp_path / "backup")

    restored = nodes.make("restored", **settings_of(tmp_path / "objects"))
    restore_and_start(restored, tmp_path / "backup", *bucket_options(tmp_path / "objects"))
    assert_filled(restored)
    assert [payloads(restored, topic) for topic in topics] == [["uploaded", "local"]] * 12
    move_to("cloud", restored, "jobs")
    query = "select count(*) from messages where topic like 'saved%'"
    assert rows_of(tmp_path / "objects", query) == [(24,)]
    restored.kill()

    copy = tmp_path / "copy"
    shutil.copytree(sharded.objects, copy, ignore=shutil.ignore_patterns("owner"))
    rebuilt = nodes.make("rebuilt", **settings_of(copy))
    target = ("--path", rebuilt.directory, "--bindPort", rebuilt.bind_port)
    sprawlctl("tier", "restore", "--take-over", *bucket_options(copy), *target)
    rebuilt.start()
    assert [payloads(rebuilt, topic) for topic in topics] == [["uploaded"]] * 12
    assert pull(rebuilt, 1)[0]["payload"] == "job-4"


def test_a_new_coordinator_uploads_but_deletes_nothing_while_slots_lack_a_quorum(sharded):
    first = sharded.coordinator
    replicas = slot_rows(first)[0]["replicas"]
    victims = [first, next(node for node in sharded.cluster if node.name not in replicas)]
    down = {node.name for node in victims}
    survivor = next(node for node in sharded.cluster if node not in victims)
    stranded = sharded.topic("stranded", lambda row: down <= set(row["replicas"]))
    healthy, purged = (
        sharded.topic(
            stem, lambda row: row["leader"] == survivor.name and down.isdisjoint(row["replicas"])
        )
        for stem in ("healthy", "unwanted")
    )
    for topic in (stranded, purged):
        store(survivor, topic, "x")
        segments = sharded.upload(topic)
    (segment,) = segments
    for node in victims:
        node.kill()
    call(survivor, "POST", f"/v1/topics/{purged}:purge", {})
    store(survivor, healthy, "y")

    def is_committed():
        body = {"topic": healthy, "tier": "cloud"}
        httpx.post(f"{survivor.url}/store/tiers", json=body, timeout=60)
        return not local_messages(survivor)

    until(is_committed, timeout_s=120)
    assert (sharded.rows(healthy), sharded.rows(purged)) == (1, 1)
    for node in victims:
        node.start()
    until_settled(sharded.cluster)
    until(lambda: not segment.exists(), timeout_s=120)
    assert [sharded.rows(topic) for topic in (stranded, healthy, purged)] == [1, 1, 0]
    assert payloads(survivor, stranded) == ["x"]


def test_a_new_node_serves_and_continues_uploaded_partitions(sharded):
    node, topics = sharded.cluster[0], [f"moved{number}" for number in range(24)]
    for topic in topics:
        store(node, topic, "before")
    sharded.upload(topics[0])
    joiner = sharded.nodes.make("n5", node, **sharded.settings)
    joiner.program = "compacting"
    joiner.start()
    sharded.cluster.append(joiner)
    until_settled(sharded.cluster)
    rows = slot_rows(node)
    assert any(rows[slot_of(topic, 0)]["leader"] == "n5" for topic in topics)
    for topic in topics:
        store(node, topic, "after")
    sharded.upload(topics[0])
    assert [payloads(joiner, topic) for topic in topics] == [["before", "after"]] * 24
    query = "select count(*) from messages where topic like 'moved%'"
    assert rows_of(sharded.objects, query) == [(48,)]
