"""``POST /v1/transactions`` on four nodes and a proxy node."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.api.calls import call, payloads
from tests.support.api.transactions import commit
from tests.support.nodes.cluster import DISKLESS
from tests.support.nodes.sharded import start_sharded, until_settled

PARTITIONS = 12


def spread(name):
    """Return messages for all leaders, and for a topic that does not exist yet."""
    placed = [
        {"topic": "wide", "partition": n, "payload": f"{name}-{n}"} for n in range(PARTITIONS)
    ]
    return [*placed, {"topic": name, "payload": name}]


@pytest.mark.long
def test_any_node_commits_once_also_concurrently_and_after_a_failover(nodes):
    cluster = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
    proxy = nodes.make("proxy", cluster[0], **DISKLESS)
    proxy.start()
    everyone = [*cluster, proxy]
    call(proxy, "PUT", "topics/wide", partitions=PARTITIONS)
    receipts, expected = {}, []

    def assert_stored(name, readers):
        expected.extend(one["payload"] for one in spread(name)[:PARTITIONS])
        for reader in readers:
            assert sorted(payloads(reader, "wide")) == sorted(expected), reader.name
            assert payloads(reader, name) == [name]

    for node in everyone:
        receipts[node.name] = commit(node, spread(node.name), node.name)
        assert_stored(node.name, everyone)
    assert receipts["proxy"][0]["durability"]["reached"] == "quorum-disk"

    with ThreadPoolExecutor(len(everyone)) as threads:
        receipts["race"], *others = threads.map(
            lambda n: commit(n, spread("race"), "race"), everyone
        )
    assert others == [receipts["race"]] * len(others)
    assert_stored("race", everyone)

    for victim in cluster:
        victim.kill()
        survivor = next(node for node in cluster if node is not victim)
        assert {name: commit(survivor, spread(name), name) for name in receipts} == receipts
        name = f"without-{victim.name}"
        receipts[name] = commit(survivor, spread(name), name)
        assert_stored(name, [survivor])
        victim.spawn()
        until_settled(cluster)
    for node in everyone:
        assert "Traceback" not in node.log.read_text()
