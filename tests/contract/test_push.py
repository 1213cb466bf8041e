"""Push delivery to real endpoints: signatures, allowed targets, crashes and shutdown."""

import hmac
import time
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.api.tiers import WAIT_S, Start, ask, metric, publish_lines
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Authority, Received, Receiver, answer

SECRET = b"0123456789abcdef0123456789abcdef"
ALLOWED = {"SPRAWL_PUSH_ALLOW": "127.0.0.0/8"}


def _put(node: NodeProcess, url: str, query: str = "", **config: Any) -> httpx.Response:
    push = {"url": url} | config.pop("push", {})
    body = {"topics": ["jobs"], "from": "earliest", "retry": [0], "push": push, **config}
    return httpx.put(f"{node.url}/v1/subscriptions/work{query}", json=body, timeout=WAIT_S)


def _details(node: NodeProcess) -> Any:
    return ask(node, "/v1/subscriptions/work")


def _is_done(node: NodeProcess) -> bool:
    return bool(_details(node)["backlog"] == 0)


def _is_signed(request: Received, secret: bytes) -> bool:
    """Verify the signature as a receiver would, following the specification."""
    headers = request.headers
    assert abs(time.time() - int(headers["webhook-timestamp"])) < 10 * WAIT_S
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + request.body
    version, _, signature = headers["webhook-signature"].partition(",")
    expected = hmac.new(secret, signed, sha256).digest()
    return version == "v1" and hmac.compare_digest(b64decode(signature), expected)


def test_push_preserves_message_and_identifies_source(start: Start, tmp_path: Path) -> None:
    authority, secret = Authority(tmp_path), tmp_path / "hook"
    secret.write_text(f"whsec_{b64encode(SECRET).decode()}\n")
    secret.chmod(0o600)
    node = start(
        SPRAWL_PUSH_ALLOW="localhost",
        SPRAWL_PUSH_SECRETS_DIR=str(tmp_path),
        SSL_CERT_FILE=str(authority.path),
    )
    with Receiver(lambda _: OK, authority.serve("localhost")) as receiver:
        push = {"secret_ref": "hook", "headers": {"Authorization": "Bearer of the endpoint"}}
        made = _put(node, receiver.url("localhost"), push=push)
        assert made.status_code == 201, made.text
        published = httpx.post(
            f"{node.url}/v1/topics/jobs/messages",
            content=b"\x00\xff",
            headers={"Content-Type": "image/x", "CE-Type": "order.created", "Sprawl-Header-A": "b"},
            timeout=WAIT_S,
        ).json()
        until(lambda: _is_done(node), "all messages are settled")
        (request,) = receiver.requests
        assert request.body == b"\x00\xff" and _is_signed(request, SECRET)
        assert not _is_signed(request, SECRET[::-1])
        headers = request.headers
        assert headers["ce-id"] == headers["webhook-id"] == published["id"]
        assert (headers["ce-type"], headers["content-type"]) == ("order.created", "image/x")
        assert headers["sprawl-header-a"] == "b"
        assert headers["authorization"] == "Bearer of the endpoint"
        reported = _details(node)
        assert reported["endpoint"]["circuit"] == "closed"
        assert reported["config"]["push"] == {"url": receiver.url("localhost"), **push}
        assert metric(node, "sprawl_push_delivered_total") == 1
        for method, accept in (("POST", "application/json"), ("GET", "text/event-stream")):
            pulled = httpx.request(
                method,
                f"{node.url}/v1/subscriptions/work:pull",
                headers={"Accept": accept},
                timeout=WAIT_S,
            )
            assert (pulled.status_code, pulled.json()["code"]) == (409, "subscription_conflict")
    text = node.log.read_text()
    assert b64encode(SECRET).decode() not in text and "whsec_" not in text


def test_only_unacknowledged_pushes_are_redelivered_after_crash(start: Start) -> None:
    node = start(**ALLOWED)
    with Receiver(lambda request: None if request.text == "2" else OK) as receiver:
        assert _put(node, receiver.url()).status_code == 201
        publish_lines(node, "jobs", [{"payload": "1"}, {"payload": "2"}])
        until(lambda: _details(node)["backlog"] == 1, "one message is in flight")
        until(lambda: sorted(receiver.texts) == ["1", "2"], "both messages arrive")
        # The response implies that this write and all earlier acks are on disk.
        publish_lines(node, "other", [{"payload": "x"}])
        node.kill()
        receiver.respond = lambda _: OK
        node.start()
        until(lambda: _is_done(node), "all messages are settled")
        assert sorted(receiver.texts) == ["1", "2", "2"]
        publish_lines(node, "jobs", [{"payload": "3"}])
        until(lambda: _is_done(node), "delivery resumes")
        assert receiver.texts[-1] == "3"


def test_dropped_messages_are_logged_once(start: Start) -> None:
    node = start(**ALLOWED)
    publish_lines(node, "jobs", [{"payload": f"{number}"} for number in range(5)])
    with Receiver(lambda _: OK) as receiver:
        made = _put(node, receiver.url(), on_full="drop_oldest", max_in_flight=2)
        assert made.status_code == 201, made.text
        until(lambda: _is_done(node), "all messages are settled")
        assert sorted(receiver.texts) == ["3", "4"]
    assert _details(node)["dropped"] == 3
    (line,) = [line for line in node.log.read_text().splitlines() if "skipped a gap" in line]
    assert all(part in line for part in ("work", "dropped")), line


def test_adding_topic_by_legacy_route_resets_circuit_breaker(start: Start) -> None:
    node = start(**ALLOWED)
    with Receiver(lambda _: answer(503, **{"Retry-After": "2"})) as receiver:
        assert _put(node, receiver.url()).status_code == 201
        publish_lines(node, "jobs", [{"payload": "1"}])
        until(lambda: _details(node)["endpoint"]["failures"], "the circuit opens")
        receiver.respond = lambda _: OK
        added = httpx.post(f"{node.url}/subscribe", json={"id": "work", "topic": "more"})
        assert added.json()["topics"] == ["jobs", "more"]
        publish_lines(node, "more", [{"payload": "2"}])
        until(lambda: _is_done(node), "all messages are settled")
        assert receiver.texts.count("1") > receiver.texts.count("2") == 1


@pytest.mark.medium
def test_shutdown_settles_in_flight_pushes(start: Start) -> None:
    node = start(**ALLOWED, SPRAWL_DRAIN_TIMEOUT_S=f"{WAIT_S}")
    with Receiver(lambda _: None) as receiver, ThreadPoolExecutor(1) as pool:
        assert _put(node, receiver.url()).status_code == 201
        publish_lines(node, "jobs", [{"payload": "1"}])
        until(lambda: receiver.texts == ["1"], "both messages arrive")
        stopped = pool.submit(node.stop)
        receiver.release(OK)
        assert stopped.result(WAIT_S) == 0
        node.start()
        assert _is_done(node) and receiver.texts == ["1"]


def test_failing_endpoint_produces_dead_letters_with_reason(start: Start) -> None:
    node = start(**ALLOWED)
    with Receiver(lambda _: answer(307, Location="http://127.0.0.1/")) as receiver:
        assert _put(node, receiver.url(), max_attempts=2).status_code == 201
        publish_lines(node, "jobs", [{"payload": "1"}])
        until(lambda: _is_done(node), "the dead letter is stored")
        (letter,) = ask(node, "/v1/topics/work.dead/messages")["messages"]
        assert receiver.texts == ["1", "1"] and letter["payload"] == "1"
        why = "answered 307, and redirects are not followed"
        assert letter["headers"]["dead-letter-reason"] == why
        cause = ask(node, "/v1/subscriptions/work")["endpoint"]["cause"]
        assert cause == f"{why}; its Location is http://127.0.0.1/"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("https://127.0.0.1/", "loopback"),
        ("https://localhost/", "loopback"),
        ("https://[::1]/", "loopback"),
        ("https://10.0.0.1/", "private"),
        ("https://169.254.169.254/latest/meta-data/", "link-local"),
        ("https://0x7f.1/", "loopback"),
        ("http://93.184.215.14/", "not https"),
        ("https://93.184.215.14:6379/", "port"),
        ("https://nobody.invalid/", "no address"),
        ("gopher://93.184.215.14/", "scheme"),
    ],
)
def test_forbidden_push_target_is_rejected_without_changes(
    own_http: httpx.Client, url: str, why: str
) -> None:
    path = "/v1/subscriptions/work"
    pulled = {"topics": ["jobs"]}
    pushed = pulled | {"push": {"url": url}}
    for status in (404, 200):
        rejected = own_http.put(f"{path}?replace=true", json=pushed)
        problem = rejected.json()
        assert rejected.status_code == 400, problem
        assert rejected.headers["content-type"] == "application/problem+json"
        assert problem["location"] == "/push/url" and why in problem["detail"]
        found = own_http.get(path)
        assert found.status_code == status
        if status == 404:
            assert own_http.put(path, json=pulled).status_code == 201
    assert "push" not in found.json()["config"]


@pytest.mark.parametrize(
    ("members", "location"),
    [
        ({"push": {}}, "/push/url"),
        ({"push": {"url": "https://x/", "secret": "x"}}, "/push/secret"),
        ({"push": {"url": "https://x/", "secret_ref": "none"}}, "/push/secret_ref"),
        ({"push": {"url": "https://x/", "headers": {"Host": "y"}}}, "/push/headers"),
        ({"push": {"url": "https://x/"}, "ack": "auto"}, "/ack"),
        ({"push": {"url": "https://x/"}, "idle_expiry_s": 1}, "/idle_expiry_s"),
        ({"push": {"url": "https://x/"}, "lease_s": 301}, "/lease_s"),
    ],
)
def test_invalid_push_config_error_identifies_field(
    http: httpx.Client, members: dict[str, Any], location: str
) -> None:
    rejected = http.put("/v1/subscriptions/never", json={"topics": ["jobs"], **members})
    assert rejected.status_code == 400 and rejected.json()["location"] == location
    assert http.get("/v1/subscriptions/never").status_code == 404
