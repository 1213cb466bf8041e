"""A dry run of a topic or subscription route fails like the change, and is not audited as one."""

import httpx
import pytest

from tests.support.nodes.process import NodeProcess

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dry-runs")
    with NodeProcess(folder / "data", folder / "log", {}) as node:
        node.start()
        httpx.put(f"{node.url}/v1/subscriptions/q", json={"topics": ["t"]}).raise_for_status()
        httpx.post(f"{node.url}/v1/topics/t/messages", json={"a": 1}).raise_for_status()
        httpx.put(f"{node.url}/v1/topics/wide", json={"partitions": 2}).raise_for_status()
        yield node


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "topics/wide", {"partitions": 1}),
        ("PUT", "topics/wide", {"durability": "quorum"}),
        ("PUT", "topics/wide", {"cleanup_policy": "delete", "compaction": True}),
        ("PUT", "topics/wide?mode=create", {}),
        ("PUT", "topics/missing?mode=update", {}),
        ("DELETE", "topics/missing", None),
        ("POST", "topics/missing:purge", {}),
        ("POST", "topics/t:purge", {"below": [2]}),
        ("POST", "topics/t:promote", None),
        ("PUT", "subscriptions/q", {"topics": ["other"]}),
        ("DELETE", "subscriptions/missing", None),
        ("POST", "subscriptions/missing:seek", {"from": "latest"}),
        ("POST", "transactions/missing:abort", None),
    ],
)
def test_a_dry_run_is_rejected_like_the_change(node, method, path, body):
    url = f"{node.url}/v1/{path}"
    dry = httpx.request(method, httpx.URL(url).copy_add_param("dry_run", "true"), json=body)
    real = httpx.request(method, url, json=body)
    assert real.is_client_error
    assert (dry.status_code, dry.json()["code"]) == (real.status_code, real.json()["code"])


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("DELETE", "topics/t", None),
        ("POST", "topics/t:purge", {}),
        ("PUT", "subscriptions/new", {"topics": ["t"]}),
        ("DELETE", "subscriptions/q", None),
        ("POST", "subscriptions/q:seek", {"from": "latest"}),
    ],
)
def test_a_dry_run_changes_and_records_nothing(node, method, path, body):
    records_count = node.log.read_text().count("action=")
    found = httpx.request(method, f"{node.url}/v1/{path}?dry_run", json=body).json()
    assert found["dry_run"] and found["effects"][0]["messages"] == 1
    assert node.log.read_text().count("action=") == records_count > 0
    assert httpx.get(f"{node.url}/v1/subscriptions/q").json()["backlog"] == 1
    assert httpx.get(f"{node.url}/v1/subscriptions/new").status_code == 404


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("PUT", "topics/t", {"ttl_s": 60}), ("PATCH", "subscriptions/q", {"lease_s": 60})],
)
def test_a_dry_run_of_an_edit_is_not_recorded(node, method, path, body):
    records_count = node.log.read_text().count("action=")
    assert httpx.request(method, f"{node.url}/v1/{path}?dry_run", json=body).json()["dry_run"]
    assert node.log.read_text().count("action=") == records_count


def test_the_legacy_api_rejects_a_dry_run(node):
    response = httpx.post(f"{node.url}/subscribe?dry_run=true", json={"topic": "t", "id": "new"})
    assert response.status_code == 400
    assert httpx.get(f"{node.url}/v1/subscriptions/new").status_code == 404


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("dry_run", 400),
        ("dry_run=true", 400),
        ("other=1&dry_run=yes", 400),
        ("dry_run=False", 200),
        ("dry_run=0", 200),
    ],
)
def test_a_legacy_publish_stores_nothing_in_a_dry_run(node, query, status):
    topic = f"legacy-{query.encode().hex()}"
    response = httpx.post(f"{node.url}/publish?{query}", json={"topic": topic, "payload": "x"})
    assert response.status_code == status
    assert httpx.get(f"{node.url}/v1/topics/{topic}").is_success == (status == 200)
