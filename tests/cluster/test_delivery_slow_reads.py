"""A long poll gets messages whose disk read ends just as their partition's leader stops waiting."""

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.delivery.state.records import slot_of_subscription
from tests.support.api.calls import store
from tests.support.api.tiers import to_disk
from tests.support.nodes.sharded import slot_rows, start_sharded

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_the_owner_polls_again_after_a_shard_has_timed_out(nodes):
    cluster = start_sharded(nodes, 4, "late-shard-reads")
    rows = slot_rows(cluster[0])
    leader = next(node for node in cluster if node.name == rows[slot_of("a", 0)]["leader"])
    names = (f"work-{number}" for number in range(100))
    name = next(one for one in names if rows[slot_of_subscription(one)]["leader"] != leader.name)
    url = f"{leader.url}/v1/subscriptions/{name}"
    httpx.put(url, json={"topics": ["a"]}, timeout=60).raise_for_status()
    store(leader, "a", "job")
    to_disk(leader, "a")
    response = httpx.post(f"{url}:pull", json={"wait_s": 15}, timeout=60)
    assert [message["payload"] for message in response.json()["messages"]] == ["job"]
