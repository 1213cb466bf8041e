"""Broker ids are small for new nodes, and survive restarts, upgrades and restores."""

import pytest

from sprawl.cluster.broker_ids import derived_broker_id
from tests.compat.cases import FROZEN
from tests.compat.deployment import start, unpack
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, store
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.tier import minio_place
from tests.support.kafka.nodes import KafkaNodes, connect, kafka_port
from tests.support.nodes.cluster import close_and_report
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixtures

pytestmark = pytest.mark.long


@pytest.fixture
def nodes(tmp_path):
    yield from close_and_report(KafkaNodes(tmp_path), tmp_path)


def broker_ids(*cluster):
    """Return the ids of the nodes, on which all of them must agree."""
    ports = [kafka_port(node) for node in cluster]

    def reported_by(node):
        with connect(node) as wire:
            found = {one.port: one.node_id for one in wire.metadata().brokers}
        return found.keys() == set(ports) and tuple(found[port] for port in ports)

    [ids] = {until(lambda node=node: reported_by(node)) for node in cluster}
    return ids


def test_a_single_node_keeps_its_id_when_it_forms_a_cluster(nodes):
    first = nodes.start("a")
    assert broker_ids(first) == (1001,)
    assert broker_ids(first, nodes.start("7", first)) == (1001, 7)


def test_four_nodes_keep_their_ids_through_a_crash_and_a_restore(nodes, tmp_path):
    cluster = start_sharded(nodes, 4)
    ids = broker_ids(*cluster)
    assert sorted(ids) == [1001, 1002, 1003, 1004]
    assert tuple(one["broker_id"] for one in ask(cluster[0], "/v1/cluster")["members"]) == ids
    create_backup(cluster[1], tmp_path / "backup")
    cluster[2].kill()
    cluster[2].start()
    assert broker_ids(*cluster) == ids
    for node in cluster:
        node.kill()
    restored = restore_and_start(nodes.make("restored", SPRAWL_NODE_ID="n3"), tmp_path / "backup")
    until(restored.is_ready)
    assert broker_ids(restored) == (ids[3],)
    new = nodes.start("new", restored)
    rejoined = nodes.start("rejoined", restored, SPRAWL_NODE_ID="n1")
    assert broker_ids(restored, new, rejoined) == (ids[3], 1005, ids[1])


@pytest.mark.needs("minio")
def test_a_restore_from_the_bucket_keeps_the_ids(nodes, cloud):
    node = nodes.start("a", **cloud.settings)
    store(node, "state", "x")
    upload(node)
    node.stop()
    restored = nodes.make("b", **cloud.settings)
    done = ctl_tier(
        cloud.settings,
        "restore",
        "--take-over",
        "--path",
        str(restored.directory),
        "--bindPort",
        str(restored.bind_port),
    )
    assert done.returncode == 0, done.stderr
    restored.start()
    rejoined = nodes.start("rejoined", restored, SPRAWL_NODE_ID="a", **cloud.settings)
    assert broker_ids(restored, rejoined) == (1002, 1001)


def test_a_node_of_0_3_0_keeps_its_id_through_an_upgrade_and_a_restore(nodes, tmp_path):
    unpack(FROZEN / "0.3.0/1-killed.tar.xz", tmp_path)
    node, ids = nodes.make("n0"), (derived_broker_id("n0"),)
    start([node])
    assert broker_ids(node) == ids
    create_backup(node, tmp_path / "after")
    assert broker_ids(node, nodes.start("new", node)) == (*ids, 1001)
    restored = nodes.make("restored", SPRAWL_NODE_ID="n0")
    assert broker_ids(restore_and_start(restored, tmp_path / "after")) == ids
