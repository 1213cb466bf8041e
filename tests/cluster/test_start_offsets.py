"""Messages that a reader has seen removed do not return through another replica."""

import httpx
import pytest

from sprawl._native import slot_of
from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

TOPICS = [f"t{number}" for number in range(12)]


def call(node, method, path, **body):
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, json=body or None, timeout=60)
    )
    assert response.is_success, response.text
    return response


def set_retention(node, **retention):
    for topic in TOPICS:
        call(node, "PUT", f"/v1/topics/{topic}", retention=retention)


def fill(cluster, numbers, tier=None):
    for topic in TOPICS:
        for number in numbers:
            store(cluster[0], topic, str(number))
    for node in cluster if tier else ():
        call(node, "POST", "/store/tiers", topic=TOPICS[0], tier=tier)
    if tier:
        until(
            lambda: (
                sum(stored_count(node, tier) for node in cluster) == 3 * len(numbers) * len(TOPICS)
            )
        )


def has_only(node, expected):
    return all(payloads(node, topic) == expected for topic in TOPICS)


def stored_count(node, tier=None):
    tiers = ask(node, "/v1/tiers")["tiers"]
    return sum(one["messages"] for one in tiers if tier in (None, one["tier"]))


@pytest.mark.long
@pytest.mark.parametrize(
    ("tier", "retention", "kept"),
    [(None, {"age_s": 1}, 0), ("disk", {"count": 5}, 5), ("cloud", {"count": 5}, 5)],
)
def test_a_stopped_replica_removes_what_retention_removed(nodes, tmp_path, tier, retention, kept):
    settings = settings_of(tmp_path / "objects") if tier == "cloud" else {}
    *running, stopped = cluster = start_sharded(nodes, 4, **settings)
    fill(cluster, range(8), tier)
    fill(cluster, range(8, 10))
    assert any(slot_rows(stopped)[slot_of(one, 0)]["leader"] == stopped.name for one in TOPICS)
    stopped.stop()
    expected = [str(number) for number in range(10 - kept, 10)]
    set_retention(running[0], **retention)
    until(lambda: has_only(running[0], expected))
    set_retention(running[0], age_s=0, count=0)

    stopped.start()
    assert has_only(stopped, expected)
    until_settled(cluster)
    assert all(has_only(node, expected) for node in cluster)
    until(lambda: sum(map(stored_count, cluster)) == 3 * kept * len(TOPICS))

    # The start offsets also survive a crash of all nodes.
    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    until_settled(cluster)
    assert all(has_only(node, expected) for node in cluster)
