"""The audit log of a node without authentication."""

import json
import re

import httpx
import pytest

from sprawl.edge.endpoints import ENDPOINTS
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

# Kept apart from the node's own list, so that exempting a route takes two deliberate changes.
EXEMPT = "publish publish_transaction submit_job_batch original_publish pull ack nack extend term heartbeat apply_steps signal_job put_reply receive_reply post_ai_predictions post_ai_anomalies create_ticket wait_for_jobs report_mirrors put_mirror_offsets".split()
MUTATING = [
    e for e in ENDPOINTS if e.method not in {"GET", "HEAD", "OPTIONS"} and e.name not in EXEMPT
]


@pytest.fixture(scope="module")
def audited(tmp_path_factory):
    folder = tmp_path_factory.mktemp("audit")
    settings = {
        "SPRAWL_LOG_LEVEL": "error",
        "SPRAWL_LOG_FORMAT": "json",
        "SPRAWL_AUDIT_FILE": str(folder / "audit"),
    }
    with NodeProcess(folder / "data", folder / "log", settings) as node:
        node.start()
        yield node


@pytest.fixture(scope="module")
def send(audited):
    """Yield a function that sends a request and returns the audit records that it caused."""
    with httpx.Client(base_url=audited.url, timeout=60) as http, audited.log.open() as log:

        def send(method, path, body=None, **options):
            status = http.request(method, path, json=body, **options).status_code
            records = [json.loads(line) for line in log if '"sprawl.audit"' in line]
            # The creation of a topic by an earlier publish is recorded up to a second later.
            records = [record for record in records if record["action"] != "auto_create_topic"]
            assert all(record["status"] == status for record in records)
            return records

        yield send


@pytest.mark.parametrize("endpoint", MUTATING, ids=lambda endpoint: endpoint.name)
def test_every_mutating_route_writes_one_record(send, endpoint):
    path = re.sub(r"\{\w+\}", endpoint.name, endpoint.path)
    (record,) = send(endpoint.method, path)
    expected = {"action": endpoint.name, "user": "-", "address": "127.0.0.1", "path": path}
    assert record.items() >= expected.items()
    assert record["outcome"] == ("ok" if record["status"] < 400 else "failed")


def test_records_say_what_changed(send):
    for method, path, body, field, value in [
        ("PUT", "/v1/topics/t", {"retention": {"count": 1}}, "body.retention.count", 1),
        ("PUT", "/v1/subscriptions/s?replace=true", {"topics": ["t"]}, "query.replace", "true"),
        ("POST", "/v1/subscriptions/s:seek", {"from": "latest"}, "body.from", "latest"),
        ("POST", "/subscribe", {"topics": ["t"], "id": "old"}, "body.topics", '["t"]'),
        ("POST", "/unsubscribe", {"id": "old"}, "body.id", "old"),
        ("POST", "/consumer-groups", {"group_id": "g", "topic": "t"}, "body.group_id", "g"),
        ("PUT", "/offsets/t/g", {"offset": 0, "generation": None}, "body.offset", 0),
        ("DELETE", "/consumer-groups/g", None, "path", "/consumer-groups/g"),
        ("PUT", "/ai/thresholds", {"CPUScaleUpThreshold": 90}, "body.CPUScaleUpThreshold", 90),
    ]:
        (record,) = send(method, path, body)
        assert (record["outcome"], record.get(field)) == ("ok", value)


def test_message_traffic_is_not_recorded(send):
    assert send("POST", "/publish", {"topic": "traffic", "payload": "x"}) == []
    assert send("PUT", "/offsets/traffic/none", {"offset": 0, "generation": 1}) == []
    assert send("GET", "/v1/topics/traffic") == []


def test_changes_are_not_rate_limited(send):
    assert sum(len(send("DELETE", "/v1/topics/none")) for _ in range(100)) == 100


def test_a_denial_is_recorded_once(send):
    (record,) = send("POST", "/store/compact", headers={"Origin": "http://other.invalid"})
    assert (record["outcome"], record["status"]) == ("denied", 403)


def test_secrets_are_masked(start, audited):
    node = start(SPRAWL_PUSH_ALLOW="127.0.0.1")
    push = {"url": f"{audited.url}/HIDDEN?k=HIDDEN", "headers": {"X-Key": "HIDDEN"}}
    group = {"topic": "t", "metadata": "HIDDEN", "password": "HIDDEN"}
    with httpx.Client(base_url=node.url, timeout=60) as http:
        http.put("/v1/subscriptions/s", json={"topics": ["t"], "push": push}).raise_for_status()
        http.put("/consumer-groups/g?ticket=HIDDEN", json=group).raise_for_status()
        assert http.put("/v1/subscriptions/s", json={"push": push["url"]}).status_code == 400
    assert f"body.push.url={audited.url} " in node.log.read_text()
    assert "HIDDEN" not in node.log.read_text()


def test_the_audit_file_can_be_rotated(audited, send):
    file = audited.log.with_name("audit")
    file.rename(file.with_suffix(".1"))
    (record,) = send("PUT", "/v1/topics/rotated")
    until(lambda: file.exists() and "rotated" in file.read_text())
    (line,) = (line for line in file.read_text().splitlines() if "rotated" in line)
    assert json.loads(line) | {"time": ""} == record | {"time": ""}
    assert file.stat().st_mode & 0o777 == 0o600


def test_both_paths_of_a_cancellation_respond_and_record_alike(audited, send):
    """A query string makes the request take the general path."""
    send("PUT", "/v1/subscriptions/cancels", {"topics": ["cancels"]})
    found = []
    for query in ("", "?dry_run=false"):
        url = f"{audited.url}/v1/topics/cancels/messages"
        message_id = httpx.post(url, content="job", timeout=60).json()["id"]
        response = httpx.post(
            f"{audited.url}/v1/messages/{message_id}:cancel{query}",
            json={"subscription": "cancels", "topic": "cancels"},
            timeout=60,
        )
        (record,) = send("GET", "/v1/subscriptions/cancels")
        for name in ("time", "request_id", "query.dry_run"):
            record.pop(name, None)
        headers = {name: value for name, value in response.headers.items() if name != "date"}
        found.append(json.dumps([response.text, headers, record]).replace(message_id, "ID"))
    assert json.loads(found[0]) == json.loads(found[1])
    assert json.loads(json.loads(found[0])[0])["cancelled"]
