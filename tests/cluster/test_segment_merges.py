"""The coordinator is killed after each step of a merge, on one node and on four."""

import json
import secrets
import shutil
from functools import cached_property
from pathlib import Path

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.cloud.store.layout import MANIFESTS_PREFIX, is_merge_record_key
from sprawl.cloud.tools.verify import verify
from tests.cluster.lost_nodes import force, lose, until_replicated
from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.calls import ask, call
from tests.support.api.compaction import read
from tests.support.api.tiers import post, publish_lines, tiers
from tests.support.cloud.merging import merge_segments
from tests.support.cloud.payloads import open_bucket, stored_payloads
from tests.support.cloud.tier import cloud, minio_place, restored, settings_of
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.nodes.variants.merging import STEPS
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixtures
pytestmark = [pytest.mark.long, pytest.mark.needs("duckdb"), pytest.mark.timeout(900)]


class Deployment:
    """Running nodes, and the payloads that each topic should have."""

    def __init__(self, nodes, count, settings):
        self.settings = settings
        if count > 1:
            self.nodes = start_sharded(nodes, count, "compacting", **settings)
        else:
            self.nodes = [nodes.make("n0", **settings)]
            self.nodes[0].program = "compacting"
            self.nodes[0].start()
        self.expected = {name: [] for name in ("a", "b", "c", "d", "orders", "payments", "state")}
        call(self.nodes[0], "PUT", "topics/state", cleanup_policy="compact")

    def upload(self):
        node = self.nodes[0]
        for topic, values in self.expected.items():
            values.append(secrets.token_hex(1_000))
            if topic not in ("orders", "payments"):
                publish_lines(node, topic, [{"key": "key", "payload": values[-1]}])
        messages = [{"topic": t, "payload": self.expected[t][-1]} for t in ("orders", "payments")]
        call(node, "POST", "transactions", messages=messages)

        def is_uploaded(node):
            post(node, "/store/tiers", {"topic": "a", "tier": "cloud"})
            found = tiers(node)
            return found["memory"]["messages"] == found["disk"]["messages"] == 0

        for one in self.nodes:
            until(lambda one=one: is_uploaded(one))

    def restart(self, node):
        if len(self.nodes) > 1:
            node.spawn()
            until_settled(self.nodes)
        else:
            node.start()

    def erase(self):
        """Purge a message and compact the keys, and check that the bucket has only the rest."""
        node = self.nodes[0]
        call(node, "POST", "topics/a:purge", below=[read(node, "a")[1][0]])
        del self.expected["a"][0], self.expected["state"][:-1]
        job = call(node, "POST", "compactions").json()
        until(lambda: ask(node, f"/v1/compactions/{job['id']}")["state"] != "running")
        assert stored_payloads(self.bucket, "data/") == self.payloads

    @cached_property
    def bucket(self):
        return open_bucket(self.settings)

    @property
    def payloads(self):
        return sorted(value.encode() for values in self.expected.values() for value in values)

    def assert_serves(self, node):
        for topic, values in self.expected.items():
            assert [value for _, _, value in read(node, topic)] == values

    def assert_finishes_merge(self):
        bucket = self.bucket
        until(lambda: not any(is_merge_record_key(o.key) for o in bucket.objects(MANIFESTS_PREFIX)))
        assert stored_payloads(bucket, "data/") == self.payloads
        verify(bucket, lambda key, why: pytest.fail(f"{key}: {why}"))
        for node in self.nodes:
            self.assert_serves(node)


@pytest.mark.parametrize(
    ("count", "kind"), [pytest.param(1, "minio", marks=pytest.mark.needs("minio")), (4, "folder")]
)
def test_kills_beside_erasure_and_backups(nodes, cloud, count, tmp_path):
    deployment = Deployment(nodes, count, cloud)
    deployment.upload()
    for step in STEPS:
        deployment.upload()
        coordinator = merge_segments(deployment.nodes, step)
        assert f"killed after {step}" in coordinator.log.read_text()
        deployment.restart(coordinator)
        if step in ("stage", "copy manifest", "trash topics"):
            deployment.erase()
        elif step == "first slot":
            create_backup(coordinator, tmp_path / "backup")
            endpoint = f"file://{tmp_path}/copied"
            copy = nodes.make("copy", **settings_of(endpoint, "sprawl-messages"))
            restore_and_start(copy, tmp_path / "backup", "--s3-endpoint", endpoint)
            deployment.assert_serves(copy)
            copy.kill()
        deployment.assert_finishes_merge()


@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize(
    ("count", "step"),
    [(1, "copy manifest"), (1, "copy topics"), (1, "trash topics"), (4, "first slot")],
)
def test_a_restore_takes_one_set_and_finishes_the_merge(nodes, cloud, count, step):
    deployment = Deployment(nodes, count, cloud)
    for _ in range(3):
        deployment.upload()
    assert f"killed after {step}" in merge_segments(deployment.nodes, step).log.read_text()
    for node in deployment.nodes:
        node.kill()
    done = ctl_tier(cloud, "query", "select count(*) as n from messages")
    assert json.loads(done.stdout)[0]["n"] == len(deployment.payloads)

    deployment.nodes = [node := nodes.make("restored", **cloud)]
    node.program = "compacting"
    assert restored(cloud, node.directory, node.bind_port)["transactions_atomic"]
    node.start()
    deployment.assert_finishes_merge()

    # The next merge spans the offsets that the restore skipped.
    deployment.upload()
    paths = "/v1/topics/a/messages?from=earliest", "/v1/topics/a"

    def observe():
        page, topic = (ask(node, path) for path in paths)
        return (
            read(node, "a"),
            page.get("gaps"),
            topic["messages"],
            topic["partitions"][0]["high_offset"],
        )

    before = observe()
    merge_segments([node])
    assert "segments into" in node.log.read_text()
    assert observe() == before
    node.stop()
    node.start()
    assert observe() == before
    deployment.assert_finishes_merge()


def lose_nodes_after_a_missed_merge(deployment, lagging, *other_survivors):
    """Merge while a node is stopped, empty the trash, and remove all but the survivors by force."""
    for _ in range(2):
        deployment.upload()
    lagging.stop()
    merge_segments([node for node in deployment.nodes if node is not lagging])
    survivors = [*other_survivors, lagging]
    lost = [node for node in deployment.nodes if node not in survivors]
    for node in lost:
        node.kill()
    folder = Path(deployment.settings["MINIO_ENDPOINT"].removeprefix("file://"))
    shutil.rmtree(next(folder.glob("*/sprawl/*/_sprawl/trash")))
    lagging.start("/health")
    for observer in other_survivors:
        lose(lost, observer)
    for node in lost:
        force(survivors[0], node.name)
    until_replicated(survivors)


@pytest.mark.parametrize("kind", ["folder"])
def test_a_read_repairs_the_slots_of_a_lagging_survivor(nodes, cloud):
    # The janitor's search is off, as it is for all but a few days of a long history.
    deployment = Deployment(nodes, 4, cloud | {"NO_SCHEDULED_REPAIRS": "1"})
    rows = slot_rows(deployment.nodes[0])
    slots = 0, *(slot_of(topic, 0) for topic in deployment.expected)
    # The current survivor stores slot 0, and some topic survives only on the lagging one.
    lagging, current, *_ = {
        node.name: node
        for slot in slots
        for node in deployment.nodes
        if node.name not in rows[slot]["replicas"]
    }.values()
    lose_nodes_after_a_missed_merge(deployment, lagging, current)
    for node in (lagging, current):
        deployment.assert_serves(node)
    logs = lagging.log.read_text() + current.log.read_text()
    assert "repeating the merge" in logs and "corrupt segment" not in logs


@pytest.mark.parametrize("kind", ["folder"])
def test_a_fenced_survivor_rejects_reads_of_merged_offsets_until_it_forks(nodes, cloud):
    deployment = Deployment(nodes, 3, cloud)
    until_all_vote(deployment.nodes)
    lose_nodes_after_a_missed_merge(deployment, survivor := deployment.nodes[-1])
    until(lambda: "the cloud tier is fenced" in survivor.log.read_text())
    url = f"{survivor.url}/v1/topics/a/messages?from=earliest"
    assert httpx.get(url, timeout=60).status_code == 503
    sprawlctl("tier", "fork", "-n", survivor.url)
    deployment.assert_serves(survivor)
