"""A corrupt batch that an upload omits stays a gap for readers, and a problem for ``doctor``."""

import httpx
import pytest

from tests.cluster.corruption import flip, problems, read_all
from tests.support.api.backups import move_to, sprawlctl
from tests.support.api.calls import ask, call, store
from tests.support.api.compaction import write
from tests.support.api.tiers import tiers
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import partition_row, start_sharded, until_settled
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SENT = [f"message {number} of t" for number in range(3)]
WITH_GAP = [SENT[0], SENT[2]], [(1, 2, "damaged")]


def restart(cluster, while_stopped=lambda: None):
    for node in cluster:
        node.kill()
    while_stopped()
    for node in cluster:
        node.spawn()
    for node in cluster:
        until(node.is_ready)
    if len(cluster) > 1:
        until_settled(cluster)


def upload_with_a_corrupt_batch(cluster, policy="compact", offset=1):
    first = cluster[0]
    call(first, "PUT", "topics/t", cleanup_policy=policy)
    for number, payload in enumerate(SENT):
        store(first, "t", payload, headers={"Sprawl-Key": f"k{number}"})
    names = partition_row(first, "t")["replicas"] if len(cluster) > 1 else [first.name]
    replicas = [node for node in cluster if node.name in names]
    for node in replicas:
        until(lambda node=node: ask(node, "/store")["disk"]["stored_messages"] >= len(SENT))
        move_to("disk", node, "t")
    restart(cluster, lambda: [flip(node, SENT[offset]) for node in replicas])
    for node in replicas:
        move_to("cloud", node, "t")


@pytest.mark.parametrize(("count", "policy"), [(1, "compact"), (1, "delete"), (4, "compact")])
def test_the_loss_is_reported_until_a_purge(nodes, tmp_path, count, policy):
    cloud = settings_of(tmp_path / "objects")
    cluster = [nodes.start("a", **cloud)] if count == 1 else start_sharded(nodes, count, **cloud)
    upload_with_a_corrupt_batch(cluster, policy)
    first = cluster[0]
    assert read_all(first, "t") == WITH_GAP

    restart(cluster)
    code = "corrupt_batch_omitted" if policy == "compact" else "data_lost"
    until(lambda: code in problems(first))
    report = " ".join(run_ctl("doctor", "-n", first.url).stdout.split())
    assert "omitted topic t partition 0 offset 1" in report
    for node in cluster:
        assert read_all(node, "t") == WITH_GAP

    assert httpx.post(f"{first.url}/v1/topics/t:purge", timeout=60).is_success
    until(lambda: code not in problems(first))


def test_the_offsets_of_a_lost_last_batch_are_not_reused(nodes, tmp_path):
    node = nodes.start("a", **settings_of(tmp_path / "objects"))
    upload_with_a_corrupt_batch([node], offset=2)
    until(lambda: not tiers(node)["disk"]["bytes"], "the window is deleted")
    restart([node])
    store(node, "t", "next", headers={"Sprawl-Key": "k3"})
    assert read_all(node, "t") == ([*SENT[:2], "next"], [(2, 3, "damaged")])


def test_compaction_continues_around_the_loss(nodes, tmp_path):
    node = nodes.start("a", **settings_of(tmp_path / "objects"))
    upload_with_a_corrupt_batch([node])
    call(node, "PUT", "topics/t", cleanup_policy="compact", tombstone_retention_s=0)
    write(node, "t", "k0", "k3=last")
    restart([node])

    def is_compacted():
        sprawlctl("tier", "compact", "-n", node.url)
        return read_all(node, "t") == ([SENT[2], "last"], WITH_GAP[1])

    until(is_compacted, "the value of k0 and its tombstone are gone")
