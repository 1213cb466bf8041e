"""The target remembers what a restarted copier must know."""

import asyncio
from contextlib import aclosing

import httpx
import pytest

from sprawl.mirror.target import Target
from tests.support.api.calls import retry_unavailable
from tests.support.api.imports import SOURCE
from tests.support.kafka.nodes import http
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.polling import until

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.long


def replace_coordinator(cluster):
    """Crash the coordinator, and return a node that is running."""
    leader = slot_rows(cluster[0])[0]["leader"]
    (coordinator,) = (one for one in cluster if len(cluster) == 1 or one.name == leader)
    coordinator.kill()
    if len(cluster) == 1:
        coordinator.start()
        return coordinator
    survivor = next(one for one in cluster if one is not coordinator)
    until(lambda: slot_rows(survivor)[0]["leader"] not in (leader, None))
    return survivor


def promoted(node):
    page = http(node, "GET", "/v1/mirrors:promoted?limit=3")
    rest = http(node, "GET", f"/v1/mirrors:promoted?page_token={page['next_page_token'] or 'z'}")
    assert all(one["source"] == SOURCE for one in page["topics"])
    return [one["topic"] for one in page["topics"] + rest["topics"]]


@pytest.mark.parametrize("count", [1, 4])
def test_a_purged_topic_stays_promoted_until_it_is_forgotten(nodes, count):
    cluster = start_sharded(nodes, count) if count > 1 else [nodes.start("a")]
    node, names = cluster[0], [f"t{number}" for number in range(6)]

    def forget(name):
        url = f"{node.url}/v1/mirrors:forget"
        return retry_unavailable(lambda: httpx.post(url, json={"topic": name}, timeout=60))

    for name in (*names, "unpromoted"):
        http(node, "PUT", f"/v1/topics/{name}", json={"mirror": SOURCE})
    for name in names:
        http(node, "POST", f"/v1/topics/{name}:promote")
    for name in (*names[1:], "unpromoted"):
        http(node, "DELETE", f"/v1/topics/{name}")
    for name in names[2:]:
        http(node, "POST", f"/v1/topics/{name}:purge", json={})
    assert promoted(node) == names

    node = replace_coordinator(cluster)
    assert promoted(node) == names
    assert [forget(name).status_code for name in names[:2]] == [409, 409]
    assert [forget("t2").json()["forgotten"] for _ in range(2)] == [1, 0]
    http(node, "PUT", "/v1/topics/t3", json={"mirror": SOURCE})
    until(lambda: promoted(node) == ["t0", "t1", "t4", "t5"])


@pytest.mark.parametrize("count", [1, 4])
def test_the_copied_acls_survive_a_crash_of_the_coordinator(nodes, count):
    cluster = start_sharded(nodes, count) if count > 1 else [nodes.start("a")]
    digests = [f"{number:032x}" for number in range(1_200)]

    async def update(node, *changes):
        async with aclosing(Target((node.url,))) as target:
            await target.connect()
            for one in changes:
                await target.update_copied_acls(*one)
            return await target.list_copied_acls()

    changes = [("east", "add", digests), ("west", "add", digests[:1])]
    asyncio.run(update(cluster[0], *changes, ("east", "remove", digests[:2])))
    expected = {("west", digests[0]), *(("east", one) for one in digests[2:])}
    assert asyncio.run(update(replace_coordinator(cluster))) == expected
