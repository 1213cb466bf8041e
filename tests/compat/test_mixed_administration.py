"""Nodes of this version and the previous release administer, cancel and promote through each other."""

from contextlib import closing
from functools import partial

import httpx
import pytest

from tests.compat.builds import with_release
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    ReleaseNodes,
    assert_understood,
    restart_with,
    until_healthy,
)
from tests.support.api.calls import ask, call, loads, retry_unavailable
from tests.support.api.jobs import cancel
from tests.support.api.queues import Queue
from tests.support.cloud.queries import settings_of
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

_PARTITIONS = 8


def _publish_delayed(node, topic, partition):
    post = partial(
        httpx.post,
        f"{node.url}/v1/topics/{topic}/messages?partition={partition}",
        json={"payload": "job", "delay_s": 3_600},
        headers={"Content-Type": "application/x-ndjson"},
        timeout=60,
    )
    response = retry_unavailable(post)
    assert response.is_success, response.text
    return response.json()["id"]


def _cancel_and_promote(node, name):
    """Change a message in each partition, so that the owner calls leaders of both versions."""
    call(node, "PUT", f"topics/{name}", partitions=_PARTITIONS)
    queue, promoted = Queue(node, name, topics=[name]), set()
    for partition in range(_PARTITIONS):
        delayed = partial(_publish_delayed, node, name, partition)
        assert cancel(node, delayed()) == (True, {name: "cancelled"})
        promoted.add(message_id := delayed())
        assert call(node, "POST", f"messages/{message_id}:promote").json()["promoted"]
    assert {one["id"] for one in queue.take(_PARTITIONS)} == promoted


def _administer(node, other, cluster):
    assert len(list(filter(None, loads(node)))) == len(cluster)
    assert "moves" in ask(node, "/v1/cluster/moves")
    assert httpx.get(f"{node.url}/dht", timeout=60).is_success
    flush_id = call(node, "POST", "tiers/cloud:flush").json()["id"]
    poll_flush = partial(call, other, "POST", "tiers/cloud:flush", id=flush_id)
    until(lambda: poll_flush().json()["state"] == "completed")
    path = "/v1/compactions/" + call(node, "POST", "compactions").json()["id"]
    until(lambda: ask(other, path)["state"] != "running", timeout_s=180)
    assert ask(other, path)["state"] == "completed"


def _exercise(old, new, cluster, step):
    for node, other in ((old, new), (new, old)):
        _cancel_and_promote(node, f"{step}-{node.name}")
        _administer(node, other, cluster)


def _drain(node, through):
    call(through, "POST", f"cluster/members/{node.name}:drain")
    members = ask(node, "/v1/cluster")["members"]
    assert [one["leads"] for one in members if one["node_id"] == node.name] == [0]


def test_requests_work_during_an_upgrade_and_after_a_rollback(release, tmp_path):
    with closing(ReleaseNodes(tmp_path, release)) as nodes:
        for number in range(3):
            nodes.make(f"n{number}", *nodes.all[:1], **settings_of(tmp_path / "objects")).spawn()
        first, second, third = cluster = list(nodes.all)
        until_healthy(cluster)
        restart_with(CURRENT, first, cluster)
        _exercise(second, first, cluster, "upgrade")

        _drain(second, through=first)
        restart_with(CURRENT, second, cluster)
        _drain(first, through=third)
        restart_with(release, first, cluster)
        _exercise(first, second, cluster, "rollback")
        assert_understood(cluster)
