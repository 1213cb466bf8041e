"""A query of the bucket returns only the messages that a reader can still read."""

import httpx
import pytest

from tests.support.api.calls import payloads, retry_unavailable, store
from tests.support.cloud.queries import readable_rows, rows_of, settings_of
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

_MESSAGES = 'select topic, decode(value) from messages order by topic, "offset"'


def call(node, method, path, **body):
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, json=body or None, timeout=60)
    )
    assert response.is_success, response.text
    return response.json() if response.content else None


def redrive_one(node):
    """Dead-letter a message of ``jobs`` and redrive it, which copies it to a private topic."""
    work, messages = "/v1/subscriptions/work", []
    call(node, "PUT", work, topics=["jobs"], dead_letter="dead", **{"from": "earliest"})
    while not messages:
        messages = call(node, "POST", f"{work}:pull", max=1, wait_s=1)["messages"]
    call(node, "POST", f"{work}:term", ack_ids=[messages[0]["ack_id"]])
    until(lambda: call(node, "GET", f"{work}/dead-letters")["messages"])
    call(node, "POST", f"{work}:redrive")
    until(lambda: call(node, "GET", f"{work}:redrive")["messages"] == 1)


@pytest.mark.long
@pytest.mark.needs("duckdb")
@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.no_failover
def test_query_omits_removed_and_private_messages(nodes, tmp_path, size):
    objects = tmp_path / "objects"
    settings = settings_of(objects)
    cluster = (
        start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("n0", **settings)]
    )
    node = cluster[0]
    for topic in ("purged", "deleted", "renamed", "retained", "jobs"):
        for payload in "abc":
            store(node, topic, payload)
    store(node, "expired", "a", headers={"Sprawl-TTL": "15"})
    store(node, "expired", "b")
    redrive_one(node)
    call(node, "POST", "/store/tiers", topic="jobs", tier="cloud")
    until(lambda: any(objects.rglob("*.parquet")))
    private = "select 1 from messages where topic like '~%' and value = 'a'"
    until(lambda: rows_of(objects, private))

    call(node, "POST", "/v1/topics/purged:purge", below=[2])
    call(node, "PUT", "/v1/topics/retained", retention={"count": 1})
    call(node, "DELETE", "/v1/topics/deleted")
    call(node, "DELETE", "/v1/topics/renamed")
    call(node, "PUT", "/v1/topics/renamed", partitions=1)
    renamed = call(node, "POST", "/v1/topics/renamed:undelete?rename=true")["name"]
    expected = {
        "dead": "a",
        "expired": "b",
        "jobs": "abc",
        "purged": "c",
        renamed: "abc",
        "retained": "c",
    }
    rows = [(topic, payload) for topic, kept in expected.items() for payload in kept]
    until(lambda: readable_rows(objects, _MESSAGES) == rows)
    assert all(payloads(node, topic) == list(kept) for topic, kept in expected.items())
