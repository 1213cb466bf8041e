"""Ignored input is reported by every node, whether it serves or forwards the request."""

import pytest
from websockets.sync.client import connect

from sprawl.client import Client
from tests.support.nodes.sprawlctl import run_ctl

BATCH = {"Content-Type": "application/vnd.sprawl.messages+json"}
NDJSON = {"Content-Type": "application/x-ndjson"}
TYPO = {"Sprawl-Dealy": "secret"}
TYPO_WARNING = "header Sprawl-Dealy was ignored: did you mean Sprawl-Delay?"


@pytest.fixture
def warnings(http, node_urls):
    def send(method, path, **request):
        found = set()
        for url in node_urls:
            with http.stream(method, url + path, **request) as response:
                assert response.is_success, response.read()
                found.add(response.headers.get("Sprawl-Warning"))
        (header,) = found
        return [] if header is None else header.split(", ")

    return send


def subjects(warnings):
    return [warning.partition(" was ignored: ")[0] for warning in warnings]


def test_valid_requests_have_no_warning(warnings, topic, path):
    headers = {"Sprawl-Key": "k", "Sprawl-Header-a": "b", "ce-id": "1", "X-Request-Id": "1"}
    assert warnings("POST", path, content="x", headers=headers) == []
    message = {"topic": topic, "payload": "x", "ttl": 60}
    assert warnings("POST", "/publish", json=message, headers={"Sprawl-Durability": "memory"}) == []
    assert warnings("GET", path) == []
    assert warnings("GET", "/topics?limit=1") == []
    assert warnings("PUT", f"/v1/topics/{topic}", json={"ttl_s": 60}) == []


def test_a_misspelled_header_fails_a_publish_and_is_reported_by_a_read(
    warnings, http, node_urls, topic, path
):
    batch = {"messages": [{"payload": "x", "key": str(key)} for key in range(20)]}
    line = b'{"payload":"x"}\n'
    for request in (
        {"content": "x", "headers": TYPO},
        {"json": batch, "headers": TYPO | BATCH},
        {"content": line, "headers": TYPO | NDJSON},
        {"content": [line, line], "headers": TYPO | NDJSON},
    ):
        for url in node_urls:
            response = http.post(url + path, **request)
            assert (response.status_code, response.json()["code"]) == (400, "invalid_header")
            assert "did you mean Sprawl-Delay?" in response.text and "secret" not in response.text
    message = {"topic": topic, "payload": "x"}
    for route, body in (("/publish", message), ("/v1/transactions", {"messages": [message]})):
        for name in ("Sprawl-Dealy", "Sprawl-Delay", "Sprawl-Tenant"):
            assert http.post(route, json=body, headers={name: "5"}).status_code == 400
    assert http.post(path, content="x", headers={"X-Sprawl-TTL": "5"}).status_code == 400
    assert warnings("POST", path, content="valid") == []
    assert {one["payload"] for one in http.get(f"{path}?wait=30").json()["messages"]} == {"valid"}
    assert warnings("GET", path, headers=TYPO) == [TYPO_WARNING]
    assert warnings("GET", f"{path}?from=latest&wait=10ms", headers=TYPO) == [TYPO_WARNING]
    assert warnings("GET", path, headers=TYPO | {"Accept": "text/event-stream"}) == [TYPO_WARNING]


def test_headers_that_do_not_apply(warnings, path):
    assert subjects(warnings("GET", path, headers={"Sprawl-Key": "k"})) == ["header Sprawl-Key"]
    headers = BATCH | {"ce-id": "1", "Sprawl-Attempt": "5", "X-Sprawl-Tenant": "7"}
    found = warnings("POST", path, json={"messages": [{"payload": "x"}]}, headers=headers)
    assert subjects(found) == ["header ce-id", "header Sprawl-Attempt", "header X-Sprawl-Tenant"]
    assert found[2].endswith("Sprawl-Header-NAME")


def test_legacy_publish_stores_the_message_and_warns(warnings, http, topic, path):
    message = {"topic": topic, "payload": "x", "priority": 1, "delay": 0, "message": "y"}
    found = warnings("POST", "/publish?ttl=1", json=message, headers={"Sprawl-Key": "k"})
    expected = ["header Sprawl-Key", "field priority", "field message", "query parameter ttl"]
    assert subjects(found) == expected
    assert http.get(f"{path}?wait=30").json()["messages"][0]["payload"] == "x"


@pytest.mark.parametrize(
    "field", [{"delay": 60}, {"delay_s": "1m"}, {"at": "2099-01-01T00:00:00Z"}]
)
def test_legacy_publish_rejects_a_delay(http, topic, field):
    unused = {f"unused{number}": 1 for number in range(10)}
    response = http.post("/publish", json={"topic": topic, "payload": "x"} | unused | field)
    assert response.status_code == 400 and "use Sprawl-Delay" in response.text
    response = http.post("/publish", params=field, json={"topic": topic, "payload": "x"})
    assert response.status_code == 400 and "use Sprawl-Delay" in response.text


@pytest.mark.parametrize("route", ["/publish", "/subscribe"])
def test_names_are_escaped_and_bounded(warnings, topic, route):
    fields = {f"é,\r\n{number}{'x' * 200}": 1 for number in range(50)}
    found = warnings("POST", route, json=fields | {"topic": topic, "payload": "x"})
    assert subjects(found) == [f"field ????{number}{'x' * 59}" for number in range(8)]


def test_other_legacy_routes(warnings, topic):
    assert warnings("GET", "/topics?limt=1") == [
        "query parameter limt was ignored: did you mean limit?"
    ]
    found = warnings("POST", "/subscribe", json={"topic": topic, "id": topic, "group_id": "g"})
    assert subjects(found) == ["field group_id"]
    assert subjects(warnings("POST", "/ai/anomalies", json={"limit": 1})) == ["request body"]


def test_subscriptions(warnings, http, node_urls, topic):
    path = f"/v1/subscriptions/{topic}"
    assert warnings("PUT", path, json={"topics": [topic], "from": "latest"}) == []
    moved = http.put(f"{path}?replace=true", json={"topics": [topic], "from": "earliest"})
    assert "use seek" in moved.headers["Sprawl-Warning"]
    found = warnings("POST", f"{path}:pull", json={}, headers={"Sprawl-Delay": "5"})
    assert subjects(found) == ["header Sprawl-Delay"]
    for url in node_urls:
        with connect(f"ws{url.removeprefix('http')}{path}:pull?lease_s=5") as socket:
            assert "lease_s was ignored" in socket.response.headers["Sprawl-Warning"]


async def test_client_logs_each_warning_once(node_urls, topic, caplog):
    for url in node_urls:
        caplog.clear()
        async with Client(url) as client:
            for _ in range(2):
                await client.topics().put(topic, replicas=2)
                await client.post("/publish", {"topic": topic, "payload": "x", "b": 1, "a": 1})
        assert subjects(caplog.messages) == [
            f"Sprawl warning: field {name}" for name in ("replicas", "b", "a")
        ]


def test_sprawlctl_prints_warnings_to_stderr(node_urls, topic):
    arguments = ["-n", node_urls[0], "topic", "create", topic, "--replicas=2", "-o", "raw"]
    done = run_ctl(*arguments)
    assert done.returncode == 0, done.stderr
    assert done.stdout == f"{topic}\n"
    assert subjects(done.stderr.splitlines()) == ["Sprawl warning: field replicas"]
