"""Subscriptions on a real node: ordering, leases, restarts and dead letters."""

import asyncio
import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
import websockets

from sprawl.limits import RECORD_HEADERS_COUNT_MAX
from tests.support.api.tiers import (
    START,
    WAIT_S,
    Start,
    ask,
    metric,
    partition,
    post,
    publish_lines,
    put,
    to_disk,
)
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


def _call(node: NodeProcess, method: str, path: str, body: object = None) -> httpx.Response:
    url = f"{node.url}/v1/subscriptions/{path}"
    return httpx.request(method, url, json=body, timeout=WAIT_S)


def _subscribe(node: NodeProcess, name: str, **config: object) -> None:
    response = _call(node, "PUT", name, {"topics": ["jobs"], "from": "earliest", **config})
    assert response.status_code == 201, response.text


def _publish(node: NodeProcess, *messages: tuple[str, str]) -> None:
    """Publish (key, text) pairs. An empty key means no key."""
    lines = [{"payload": text} | ({"key": key} if key else {}) for key, text in messages]
    publish_lines(node, "jobs", lines)


def _pull(node: NodeProcess, name: str, **asked: object) -> list[dict[str, Any]]:
    response = _call(node, "POST", f"{name}:pull", asked)
    assert response.status_code == 200, response.text
    messages = response.json()["messages"]
    assert isinstance(messages, list)
    return messages


def _settle(
    node: NodeProcess, verb: str, name: str, messages: list[dict[str, Any]], **more: object
) -> Any:
    ids = [message["ack_id"] for message in messages]
    response = _call(node, "POST", f"{name}:{verb}", {"ack_ids": ids, **more})
    assert response.status_code == 200, response.text
    return response.json()["results"]


def _texts(messages: list[dict[str, Any]]) -> list[str]:
    return [message["payload"] for message in messages]


def _dead_letters(node: NodeProcess, topic: str) -> list[str]:
    is_there = topic in {found["name"] for found in ask(node, "/v1/topics")["topics"]}
    return _texts(ask(node, f"/v1/topics/{topic}/messages")["messages"]) if is_there else []


def _stats(node: NodeProcess, name: str) -> dict[str, Any]:
    (partition,) = ask(node, f"/v1/subscriptions/{name}")["partitions"]
    assert isinstance(partition, dict)
    return partition


def test_same_key_is_delivered_serially_without_blocking_other_keys(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, ("a", "a1"), ("a", "a2"), ("b", "b1"), ("a", "a3"), ("b", "b2"))
    first = _pull(node, "work")
    assert _texts(first) == ["a1", "b1"] and _pull(node, "work") == []
    assert _settle(node, "ack", "work", first[:1]) == ["ok"]
    second = _pull(node, "work")
    assert _texts(second) == ["a2"]
    assert _settle(node, "ack", "work", first[1:] + second) == ["ok", "ok"]
    assert _texts(_pull(node, "work")) == ["a3", "b2"]
    # Unordered delivery sends all messages at once. Each subscription has its own position.
    _subscribe(node, "free", order="none")
    assert _texts(_pull(node, "free", max=4)) == ["a1", "a2", "b1", "a3"]
    assert _texts(_pull(node, "free")) == ["b2"]


@pytest.mark.long
async def test_blocked_key_does_not_block_other_keys(start: Start) -> None:
    """This holds for any backlog size. Once unblocked, the key resumes in order, even from disk."""
    node = await asyncio.to_thread(start, **START)
    _subscribe(node, "work")
    step = 8_192
    for first in range(0, 9 * step, step):
        _publish(node, *(("bad", f"{first + number:0250}") for number in range(step)))
    _publish(node, ("good", "good"))
    (bad,) = _pull(node, "work", max=1)
    (good,) = _pull(node, "work", wait_s=WAIT_S)
    assert good["payload"] == "good"
    assert _stats(node, "work")["held"] == 9 * step - 1
    assert _settle(node, "ack", "work", [good]) == ["ok"]
    assert bad["payload"] == f"{0:0250}"
    settled_by_node = {"topics": ["jobs"], "ack": "auto"}
    assert _call(node, "PUT", "work?replace=true", settled_by_node).status_code == 200
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:
        count = step // 2 + 10
        await socket.send(json.dumps({"credit": {"messages": count}}))
        for number in range(count):
            message = json.loads(await asyncio.wait_for(socket.recv(), WAIT_S))
            assert int(message["payload"]) == number


def test_unacknowledged_message_is_redelivered_with_attempt_count(start: Start) -> None:
    node = start()
    _subscribe(node, "work", retry=[0.1], lease_s=0.2)
    _publish(node, ("a", "a1"))
    lost = _pull(node, "work")
    again = _pull(node, "work", wait_s=WAIT_S, lease_s=WAIT_S)
    assert [message["attempt"] for message in lost + again] == [1, 2]
    assert _settle(node, "ack", "work", lost) == ["stale"]
    assert _settle(node, "extend", "work", again, lease_s=3600) == ["ok"]
    assert _settle(node, "nack", "work", again) == ["ok"]
    third = _pull(node, "work", wait_s=WAIT_S, lease_s=WAIT_S)
    assert third[0]["attempt"] == 3
    assert _settle(node, "nack", "work", third, delay_s=0) == ["ok"]
    (last,) = _pull(node, "work", lease_s=WAIT_S)
    assert _settle(node, "ack", "work", [last, last]) == ["ok", "stale"]
    assert _stats(node, "work")["cursor"] == 1


@pytest.mark.medium
def test_nack_delay_survives_crash_and_config_update(start: Start) -> None:
    node = start()
    _subscribe(node, "work", order="none")
    _publish(node, ("", "soon"), ("", "late"), ("", "by the schedule"))
    soon, late, scheduled = _pull(node, "work")
    assert _settle(node, "nack", "work", [late], delay_s=3600) == ["ok"]
    given_back = time.monotonic()
    assert _settle(node, "nack", "work", [soon], delay_s=3) == ["ok"]
    config = {"topics": ["jobs"], "order": "none", "retry": [3600]}
    assert _call(node, "PUT", "work?replace=true", config).status_code == 200
    assert _settle(node, "nack", "work", [scheduled]) == ["ok"]
    node.kill()
    node.start()
    assert _texts(_pull(node, "work", wait_s=WAIT_S)) == ["soon"]
    assert time.monotonic() - given_back >= 3
    assert _pull(node, "work") == []
    assert _stats(node, "work")["waiting"] == 2


def test_releasing_unprocessed_message_costs_no_attempt(start: Start) -> None:
    node = start()
    _subscribe(node, "work", max_attempts=1)
    _publish(node, ("a", "a1"))
    (first,) = _pull(node, "work")
    assert _settle(node, "nack", "work", [first], untried=True) == ["ok"]
    (second,) = _pull(node, "work")
    assert second["attempt"] == 1
    # A retry, as after a disconnect, does not revoke the current consumer's lease.
    assert _settle(node, "nack", "work", [first], untried=True) == ["stale"]
    assert _settle(node, "ack", "work", [second]) == ["ok"]


@pytest.mark.medium
def test_final_attempt_lease_survives_crash(start: Start) -> None:
    node = start()
    _subscribe(node, "work", max_attempts=1, order="none")
    put(node, "work.dead")
    _publish(node, ("", "done"), ("", "left"))
    done, left = _pull(node, "work", lease_s=WAIT_S)
    # Extensions and deliveries are persisted within a second.
    assert _settle(node, "extend", "work", [done, left], lease_s=2 * WAIT_S) == ["ok", "ok"]
    _publish(node, ("", "other"))
    (other,) = _pull(node, "work")
    assert _settle(node, "ack", "work", [other]) == ["ok"]
    node.kill()
    node.start()
    assert _pull(node, "work") == [], "both messages must still be leased"
    assert _settle(node, "ack", "work", [done]) == ["ok"]
    assert _stats(node, "work")["dead"] == 0
    assert _settle(node, "extend", "work", [left], lease_s=0.1) == ["ok"]
    path = "/v1/topics/work.dead/messages"
    until(lambda: _texts(ask(node, path)["messages"]) == ["left"], "the message is dead-lettered")


def test_catch_all_subscription_excludes_its_own_dead_letters(start: Start) -> None:
    node = start()
    _subscribe(node, "all", topics=[">"])
    _subscribe(node, "named", topics=[">"])
    _publish(node, ("a", "a1"))
    taken = {name: _pull(node, name) for name in ("all", "named")}
    for name, messages in taken.items():
        assert _settle(node, "term", name, messages) == ["ok"]
        until(
            lambda name=name: _dead_letters(node, f"{name}.dead") == ["a1"],
            "the dead letter is stored",
        )
    publish_lines(node, "last", [{"payload": "last"}])
    assert {message["topic"] for message in _pull(node, "all")} == {"named.dead", "last"}
    assert {message["topic"] for message in _pull(node, "named")} == {"all.dead", "last"}


def test_foreign_or_modified_ack_id_is_rejected(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _subscribe(node, "other")
    _publish(node, ("a", "a1"))
    (message,) = _pull(node, "work")
    assert _settle(node, "ack", "other", [message]) == ["foreign"]
    bent = (
        message["ack_id"][:20]
        + ("A" if message["ack_id"][20] != "A" else "B")
        + message["ack_id"][21:]
    )
    for forged in (bent, "", "x" * 64):
        assert _settle(node, "ack", "work", [{"ack_id": forged}]) == ["forged"]
    assert _settle(node, "ack", "work", [message] * 10_000)[:2] == ["ok", "stale"]


@pytest.mark.medium
def test_acks_survive_crash(start: Start) -> None:
    node = start()
    _subscribe(node, "work", order="none")
    _publish(node, *(("", f"{number}") for number in range(50)))
    given = _pull(node, "work")
    assert len(given) == 50
    done, late, open_ = given[::3], given[1::3], given[2::3]
    assert set(_settle(node, "ack", "work", done)) == {"ok"}
    for _ in range(2):
        node.kill()
        node.start()
    # The lease survives the restart.
    assert set(_settle(node, "ack", "work", late)) == {"ok"}
    assert set(_settle(node, "ack", "work", done)) == {"stale"}
    node.kill()
    node.start()
    assert _pull(node, "work") == []
    assert set(_settle(node, "nack", "work", open_, delay_s=0)) == {"ok"}
    assert _texts(_pull(node, "work")) == _texts(open_)


@pytest.mark.medium
@pytest.mark.parametrize("accept", ["*/*", "application/json, text/plain"])
def test_acks_in_pull_behave_like_ack_requests(start: Start, accept: str) -> None:
    """Cover both the fast path and the slow path."""
    node = start()
    _subscribe(node, "work", order="none")
    _publish(node, *(("", f"{number}") for number in range(4)))

    def pull(path: str = "work:pull", **asked: object) -> httpx.Response:
        url = f"{node.url}/v1/subscriptions/{path}"
        return httpx.post(url, json=asked, headers={"Accept": accept}, timeout=WAIT_S)

    first = pull(max=2, ack_ids=[]).json()
    assert (_texts(first["messages"]), first["results"]) == (["0", "1"], [])
    ids = [message["ack_id"] for message in first["messages"]]
    for rejected in (pull(ack_ids=ids, max=0), pull("none:pull", ack_ids=ids)):
        assert rejected.status_code in (400, 404), "nothing was settled"
    second = pull(max=1, ack_ids=[*ids, "bent", ids[0]], wait_s=WAIT_S).json()
    assert (_texts(second["messages"]), second["results"]) == (
        ["2"],
        ["ok", "ok", "forged", "stale"],
    )
    node.kill()
    node.start()
    assert _texts(pull(wait_s=WAIT_S).json()["messages"]) == ["2", "3"]


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_stream_request_rejects_acks(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work")
    url = f"{node.url}/v1/subscriptions/work:pull"
    rejected = httpx.post(url, json={"ack_ids": []}, headers={"Accept": accept}, timeout=WAIT_S)
    assert (rejected.status_code, rejected.json()["location"]) == (400, "/ack_ids")


def test_failing_message_is_dead_lettered(start: Start) -> None:
    node = start()
    _subscribe(node, "work", max_attempts=2, retry=[0])
    publish_lines(node, "jobs", [{"key": "a", "base64": "/w==", "headers": {"of": "mine"}}])
    _publish(node, ("a", "next"))
    for _ in range(2):
        assert _settle(node, "nack", "work", _pull(node, "work", wait_s=WAIT_S)) == ["ok"]
    # The key is unblocked once the dead letter is stored.
    (after,) = _pull(node, "work", wait_s=WAIT_S)
    assert after["payload"] == "next" and _settle(node, "term", "work", [after]) == ["ok"]
    path = "/v1/topics/work.dead/messages"
    until(lambda: len(ask(node, path)["messages"]) == 2, "both dead letters are stored")
    first, second = ask(node, path)["messages"]
    headers = first["headers"]
    assert (first["base64"], first["key"], headers["of"]) == ("/w==", "a", "mine")
    assert headers["dead-letter-cause"] == "max_attempts" and headers["dead-letter-attempts"] == "2"
    assert ask(node, f"/v1/messages/{headers['dead-letter-origin']}")["topic"] == "jobs"
    assert second["headers"]["dead-letter-cause"] == "terminated"
    until(lambda: _stats(node, "work")["cursor"] == 2, "all messages are settled")


def test_dead_letter_drops_excess_headers_and_is_stored_once(start: Start) -> None:
    node = start()
    _subscribe(node, "work", topics=["jobs"], max_attempts=1, order="none", lease_s=3_600)
    _subscribe(node, "audit", topics=["work.dead"], order="none", lease_s=3_600)
    many = {f"{number}": "" for number in range(64)}
    publish_lines(node, "jobs", [{"payload": "many", "headers": many}])
    _publish(node, ("", "few"))
    first = _pull(node, "work")
    assert _settle(node, "nack", "work", first) == ["ok", "ok"]
    letters: list[dict[str, Any]] = []
    while len(letters) < 2:
        letters += _pull(node, "audit", wait_s=WAIT_S)
    assert _texts(letters) == ["many", "few"]
    assert letters[0]["headers"]["dead-letter-origin"] == first[0]["id"]
    until(lambda: ask(node, "/v1/subscriptions/work")["backlog"] == 0, "all messages are settled")
    assert len(ask(node, "/v1/topics/work.dead/messages")["messages"]) == 2


@pytest.mark.medium
def test_dead_letter_is_stored_after_crash_without_pull(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    put(node, "work.dead")
    _publish(node, ("a", "a1"), ("a", "a2"))
    assert _settle(node, "term", "work", _pull(node, "work")) == ["ok"]
    node.kill()
    node.start()
    path = "/v1/topics/work.dead/messages"
    until(lambda: _texts(ask(node, path)["messages"]) == ["a1"], "the dead letter is stored")
    # The key is released just after its dead letter becomes readable.
    assert _texts(_pull(node, "work", wait_s=WAIT_S)) == ["a2"]


@pytest.mark.parametrize("start_at", ["latest", "earliest"])
def test_seek_preserves_dead_letters(start: Start, start_at: str) -> None:
    node = start()
    _subscribe(node, "work", lease_s=60)
    _publish(node, ("", "a"), ("", "b"), ("", "c"))
    assert _settle(node, "term", "work", _pull(node, "work"), reason="bad") == ["ok", "ok", "ok"]
    moved = _call(node, "POST", "work:seek", {"from": start_at}).json()
    assert (moved["dead_letters"], moved["dead"]) == (3, 0)
    letters = ask(node, "/v1/topics/work.dead/messages")["messages"]
    assert _texts(letters) == ["a", "b", "c"]
    assert letters[0]["headers"]["dead-letter-reason"] == "bad"


def test_dead_letter_always_includes_reason(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    full = {f"own-{number}": "" for number in range(RECORD_HEADERS_COUNT_MAX)}
    publish_lines(node, "jobs", [{"payload": "full", "headers": full}, {"payload": "next"}])
    assert _settle(node, "term", "work", _pull(node, "work"), reason="bad") == ["ok", "ok"]
    until(lambda: _stats(node, "work")["cursor"] == 2, "all messages are settled")
    first, second = ask(node, "/v1/topics/work.dead/messages")["messages"]
    assert (first["payload"], second["payload"]) == ("full", "next")
    assert "own-0" in first["headers"] and first["headers"]["dead-letter-reason"] == "bad"
    rejected = _call(node, "PUT", "bad", {"topics": ["a"], "dead_letter": "a..b"})
    assert (rejected.status_code, rejected.json()["code"]) == (400, "invalid_topic")


@pytest.mark.parametrize("is_cold", [False, True])
def test_consumer_waits_for_new_messages_and_reads_evicted_ones(
    start: Start, is_cold: bool
) -> None:
    node = start()
    _subscribe(node, "work", topics=["jobs", "later.>"])
    if is_cold:
        _publish(node, *(("", f"{number}") for number in range(500)))
        to_disk(node, "jobs")
        given = [text for _ in range(5) for text in _texts(_pull(node, "work"))]
        assert given == [f"{number}" for number in range(500)]
        return
    with httpx.Client(timeout=WAIT_S) as client:
        # The response starts when a message is published to a new topic.
        pull = client.build_request(
            "POST", f"{node.url}/v1/subscriptions/work:pull", json={"wait_s": WAIT_S}
        )
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(client.send, pull)
            until(
                lambda: ask(node, "/v1/subscriptions/work")["consumers"] == 1,
                "the consumer is waiting",
            )
            publish_lines(node, "later.new", [{"payload": "hello"}])
            (message,) = waiting.result(WAIT_S).json()["messages"]
    assert (message["topic"], message["payload"]) == ("later.new", "hello")


def test_new_messages_do_not_starve_disk_backlog(start: Start) -> None:
    node = start()
    publish_lines(node, "cold", [{"payload": "cold"}])
    to_disk(node, "cold")
    _subscribe(node, "work", topics=["cold", "jobs"])

    def is_disk_message_delivered() -> bool:
        _publish(node, ("", "newer"), ("", "newer"))
        return _texts(_pull(node, "work", max=1)) == ["cold"]

    until(is_disk_message_delivered, "the message on disk is delivered")


def test_start_time_survives_restart(start: Start) -> None:
    node = start()
    _publish(node, ("", "old"))
    # Timestamps have millisecond resolution.
    time.sleep(0.01)
    _publish(node, ("", "new"))
    (_, new) = ask(node, "/v1/topics/jobs/messages")["messages"]
    to_disk(node, "jobs")
    _subscribe(node, "work", **{"from": f"time:{new['timestamp']}"})
    node.kill()
    node.start()
    assert _texts(_pull(node, "work")) == ["new"]


@pytest.mark.medium
@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
def test_disconnected_long_poll_leases_nothing(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work", lease_s=3_600)
    with socket.create_connection(("127.0.0.1", node.port)) as waiting:
        head = f"POST /v1/subscriptions/work:pull HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\n"
        body = json.dumps({"wait_s": WAIT_S})
        waiting.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        until(
            lambda: ask(node, "/v1/subscriptions/work")["consumers"] == 1, "the consumer is waiting"
        )
    until(
        lambda: ask(node, "/v1/subscriptions/work")["consumers"] == 0,
        "the consumer is disconnected",
    )
    _publish(node, ("a", "a1"))
    assert _texts(_pull(node, "work")) == ["a1"]


@pytest.mark.medium
def test_subscription_and_its_deletion_survive_window_removal(start: Start) -> None:
    node = start()
    put(node, "jobs", retention={"age_s": 1})
    _subscribe(node, "kept")
    _subscribe(node, "gone")
    _publish(node, ("a", "a1"), ("b", "b1"))
    for name in ("kept", "gone"):
        assert len(_settle(node, "ack", name, _pull(node, name)[:1])) == 1
    assert _call(node, "DELETE", "gone").status_code == 204
    to_disk(node, "jobs")
    until(lambda: metric(node, "sprawl_disk_windows_dropped_total") >= 1, "the window is deleted")
    for _ in range(2):
        node.kill()
        node.start()
        listed = ask(node, "/v1/subscriptions")["subscriptions"]
        assert [subscription["name"] for subscription in listed] == ["kept"]
        assert _pull(node, "kept") == [] and _call(node, "GET", "gone").status_code == 404
    _publish(node, ("a", "a2"))
    assert _texts(_pull(node, "kept", wait_s=WAIT_S)) == ["a2"]


def test_conflicting_config_for_same_name_is_rejected(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    config = {"topics": ["jobs"], "from": "earliest", "hold_retention": False}
    same = _call(node, "PUT", "work", config)
    assert same.status_code == 200
    other = _call(node, "PUT", "work", {"topics": ["jobs", "more"]})
    assert (other.status_code, other.json()["code"]) == (409, "subscription_conflict")
    assert "exists with other topics, from; edit it" in other.json()["detail"]
    for body, pointer in (
        ({"topics": []}, "/topics"),
        ({"topics": ["a..b"]}, "/topics/0"),
        ({"topics": ["a"], "lease_s": -1}, "/lease_s"),
        ({"topics": ["a"], "max_in_flight": 1 << 40}, "/max_in_flight"),
        ({"topics": ["a"], "surprise": 1}, "/surprise"),
        ({"topics": ["a"], "dead_letter": "a b"}, "/dead_letter"),
        ({"topics": ["a"], "from": "somewhere"}, "/from"),
        ({"topics": ["a"], "hold_retention": 1}, "/hold_retention"),
    ):
        rejected = _call(node, "PUT", "bad", body)
        assert (rejected.status_code, rejected.json()["location"]) == (400, pointer)
    assert _call(node, "GET", "bad").status_code == 404
    assert _call(node, "POST", "none:pull", {}).status_code == 404


@pytest.mark.medium
def test_rejected_update_changes_nothing(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, ("a", "a1"))
    many = {"topics": [f"{number}".zfill(200) for number in range(1_000)]}
    rejected = _call(node, "PUT", "work?replace=true", many)
    assert (rejected.status_code, rejected.json()["code"]) == (400, "invalid_member")
    assert _texts(_pull(node, "work")) == ["a1"]


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_a_stream_ends_with_its_subscription(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work")
    url = f"{node.url}/v1/subscriptions/work:pull"
    with (
        httpx.Client(timeout=WAIT_S) as client,
        client.stream("GET", url, headers={"Accept": accept}) as response,
    ):
        # The first heartbeat has arrived, and nothing follows it.
        assert _call(node, "DELETE", "work").status_code == 204
        assert len(response.read().splitlines()) <= 2


@pytest.mark.medium
@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_stream_limits_unsettled_messages(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, *(("", f"{number}") for number in range(5)))
    url = f"{node.url}/v1/subscriptions/work:pull?max=2"
    with (
        httpx.Client(timeout=WAIT_S) as client,
        client.stream("GET", url, headers={"Accept": accept}) as response,
    ):
        assert response.headers["content-type"].startswith(accept)
        lines = (line.removeprefix("data: ") for line in response.iter_lines())
        messages = (json.loads(line) for line in lines if line.startswith('{"id"'))
        held = [next(messages), next(messages)]
        for number in range(2, 5):
            stats = _stats(node, "work")
            assert stats["in_flight"] == 2, "deliveries must not exceed the requested count"
            assert _settle(node, "ack", "work", [held.pop(0)]) == ["ok"]
            held.append(next(messages))
            assert held[-1]["payload"] == f"{number}"
    assert _call(node, "GET", "work:pull").status_code == 406


async def test_websocket_delivers_by_credit_and_accepts_acks(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, *(("", f"{number}") for number in range(5)))
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:

        async def exchange(command: object) -> Any:
            await socket.send(json.dumps(command))
            return json.loads(await asyncio.wait_for(socket.recv(), WAIT_S))

        first = await exchange({"credit": {"messages": 1}})
        assert first["payload"] == "0"
        ids = {"ack_ids": [first["ack_id"], first["ack_id"], "bent"]}
        assert await exchange({"ack": ids}) == {"results": ["ok", "stale", "forged"]}
        assert (await exchange({"surprise": 1}))["problem"]["code"] == "invalid_member"
        assert (await exchange({"ack": {}}))["problem"]["location"] == "/ack/ack_ids"
        second = await exchange({"credit": {"messages": 1}})
        assert await exchange({"nack": {"ack_ids": [second["ack_id"]], "delay_s": 0}}) == {
            "results": ["ok"]
        }
        again = await exchange({"credit": {"messages": 1}})
        assert (again["payload"], again["attempt"]) == ("1", 2)
        assert _call(node, "DELETE", "work").status_code == 204
        with pytest.raises(websockets.ConnectionClosed):
            await exchange({"credit": {"messages": 1}})
    assert node.stop() == 0


def test_pull_with_invalid_count_leases_nothing(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, ("", "one"))
    for asked in ({"max": -1}, {"max": 1 << 60}, {"max_bytes": 0}, {"max_bytes": 0.5}):
        rejected = _call(node, "POST", "work:pull", asked)
        assert (rejected.status_code, rejected.json()["code"]) == (400, "invalid_member")
        assert rejected.json()["location"] == f"/{next(iter(asked))}"
    for query in ("max=-1", "max_bytes=-1", "max_bytes=x"):
        response = httpx.get(
            f"{node.url}/v1/subscriptions/work:pull?{query}",
            headers={"Accept": "text/event-stream"},
            timeout=WAIT_S,
        )
        assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")
    assert _stats(node, "work")["in_flight"] == 0


async def test_invalid_credit_is_rejected_without_effect(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    _publish(node, *(("", f"{number}") for number in range(5)))
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:

        async def receive() -> Any:
            return json.loads(await asyncio.wait_for(socket.recv(), WAIT_S))

        await socket.send('{"credit":{"messages":1}}')
        assert (await receive())["payload"] == "0"
        for bad in ("-1", "9007199254740992", "1.5", "1e400", '"1"', "true", "null"):
            await socket.send('{"credit":{"messages":9,"bytes":' + bad + "}}")
            assert (await receive())["problem"]["code"] in ("invalid_member", "bad_json"), bad
        # The invalid requests granted no credit, so exactly one more message is delivered.
        await socket.send('{"credit":{"messages":1}}')
        assert (await receive())["payload"] == "1"
        await socket.send('{"ack":{"ack_ids":["x"]}}')
        assert "results" in await receive()
    assert _stats(node, "work")["in_flight"] == 2


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_head_request_on_stream_leases_nothing(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work", ack="none")
    _publish(node, ("", "one"))
    url = f"{node.url}/v1/subscriptions/work:pull"
    response = httpx.head(url, headers={"Accept": accept}, timeout=WAIT_S)
    assert (response.status_code, response.headers["Content-Type"].split(";")[0]) == (200, accept)
    assert httpx.head(url.replace("work", "other"), headers={"Accept": accept}).status_code == 404
    assert _texts(_pull(node, "work")) == ["one"]


@pytest.mark.medium
@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_stalled_stream_receives_close_reason(start: Start, accept: str) -> None:
    node = start()
    _subscribe(node, "work", on_full="disconnect", max_in_flight=1, lease_s=0.5)
    _publish(node, ("", "one"))
    url = f"{node.url}/v1/subscriptions/work:pull"
    response = httpx.get(url, headers={"Accept": accept}, timeout=WAIT_S)
    assert '"code":"consumer_stalled"' in response.text.splitlines()[-1 if "json" in accept else -2]
    assert ask(node, "/v1/subscriptions/work")["disconnected"] == 1
    (again,) = _pull(node, "work", wait_s=WAIT_S)
    assert (again["payload"], again["attempt"]) == ("one", 2)
    assert metric(node, "sprawl_subscription_disconnects_total") == 1


@pytest.mark.medium
def test_unread_stream_is_disconnected(start: Start) -> None:
    node = start()
    _subscribe(node, "work", on_full="disconnect", max_in_flight=8, lease_s=0.5, order="none")
    for _ in range(8):
        _publish(node, ("", "x" * 1_000_000))
    request = "GET /v1/subscriptions/work:pull?max_bytes=16777216 HTTP/1.1\r\nHost: n\r\nAccept: text/event-stream\r\n\r\n"
    with socket.create_connection(("127.0.0.1", node.port), timeout=WAIT_S) as stalled:
        stalled.sendall(request.encode())
        until(
            lambda: ask(node, "/v1/subscriptions/work")["disconnected"] == 1,
            "the consumer is disconnected",
        )
        last = b""
        while data := stalled.recv(1 << 20):
            last = (last + data)[-1_000:]
    # This lets a proxying node detect the end of the stream.
    assert b'"code":"consumer_stalled"' in last and last.endswith(b"\r\n0\r\n\r\n")
    assert len(_pull(node, "work", max_bytes=1 << 24, wait_s=WAIT_S)) > 0


async def test_stalled_websocket_receives_close_reason(start: Start) -> None:
    node = start()
    _subscribe(node, "work", on_full="disconnect", max_in_flight=1, lease_s=0.5)
    _publish(node, ("", "one"))
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:
        await socket.send('{"credit":{"messages":5}}')
        assert json.loads(await asyncio.wait_for(socket.recv(), WAIT_S))["payload"] == "one"
        with pytest.raises(websockets.ConnectionClosed) as closed:
            await asyncio.wait_for(socket.recv(), WAIT_S)
    assert closed.value.rcvd is not None
    assert closed.value.rcvd.code == 1013 and "stalled" in closed.value.rcvd.reason


def test_dropped_messages_are_reported_in_every_format(start: Start) -> None:
    node = start()
    _publish(node, *(("", f"{number}") for number in range(5)))
    gap = {"partition": 0, "from": 0, "to": 3, "reason": "dropped"}
    for name in ("pull", "events", "lines"):
        _subscribe(node, name, on_full="drop_oldest", max_in_flight=2)
    response = _call(node, "POST", "pull:pull", {}).json()
    assert _texts(response["messages"]) == ["3", "4"]
    assert [{k: v for k, v in event.items() if k != "topic_id"} for event in response["gaps"]] == [
        gap
    ]
    for name, accept in (("events", "text/event-stream"), ("lines", "application/x-ndjson")):
        url = f"{node.url}/v1/subscriptions/{name}:pull"
        with (
            httpx.Client(timeout=WAIT_S) as client,
            client.stream("GET", url, headers={"Accept": accept}) as stream,
        ):
            lines = (line.removeprefix("data: ") for line in stream.iter_lines())
            event = next(json.loads(line) for line in lines if '"dropped"' in line)
            assert gap.items() <= event.get("gap", event).items()
            assert next(json.loads(line) for line in lines if '"id"' in line)["payload"] == "3"
    details = ask(node, "/v1/subscriptions/pull")
    assert (details["dropped"], details["config"]["on_full"]) == (3, "drop_oldest")
    until(
        lambda: metric(node, "sprawl_subscription_dropped_messages_total") == 9,
        "all are counted",
    )


async def test_websocket_reports_dropped_messages(start: Start) -> None:
    node = start()
    _publish(node, *(("", f"{number}") for number in range(5)))
    _subscribe(node, "work", on_full="drop_oldest", max_in_flight=2)
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:
        await socket.send('{"credit":{"messages":5}}')
        event = [json.loads(await asyncio.wait_for(socket.recv(), WAIT_S)) for _ in range(3)]
    gap = {"partition": 0, "from": 0, "to": 3, "reason": "dropped"}
    assert gap.items() <= event[0]["gap"].items()
    assert _texts(event[1:]) == ["3", "4"]


def test_retention_drops_are_counted_and_reported(start: Start) -> None:
    node = start()
    put(node, "jobs", retention={"count": 2})
    _subscribe(node, "work")
    for number in range(5):
        _publish(node, ("", f"{number}"))
    until(lambda: partition(node, "jobs")["low_offset"] == 3, "the oldest messages are removed")
    response = _call(node, "POST", "work:pull", {}).json()
    assert _texts(response["messages"]) == ["3", "4"]
    (gap,) = response["gaps"]
    assert (gap["from"], gap["to"], gap["reason"]) == (0, 3, "retention")
    assert ask(node, "/v1/subscriptions/work")["lost"] == 3


@pytest.mark.medium
def test_settled_messages_use_no_capacity_after_crash(start: Start) -> None:
    node = start()
    _subscribe(node, "work", on_full="drop_oldest", max_in_flight=2)
    _publish(node, ("", "open"))
    leased = _pull(node, "work")
    for number in range(4):
        _publish(node, ("", f"{number}"))
        assert _settle(node, "ack", "work", _pull(node, "work")) == ["ok"]
    node.kill()
    node.start()
    assert _settle(node, "nack", "work", leased, delay_s=0) == ["ok"]
    assert _texts(_pull(node, "work", wait_s=WAIT_S)) == ["open"]


def test_offsets_lost_in_crash_are_not_backlog_and_displace_nothing(start: Start) -> None:
    node = start()
    put(node, "jobs", durability="memory")
    _subscribe(node, "work", on_full="drop_oldest", max_in_flight=3)
    _publish(node, ("", "one"), ("", "two"))
    # The response implies that this write and all earlier ones are synced.
    publish_lines(node, "others", [{"payload": "x"}])
    node.kill()
    node.start()
    _publish(node, ("", "three"))
    assert ask(node, "/v1/subscriptions/work")["backlog"] == 3
    response = _call(node, "POST", "work:pull", {"wait_s": WAIT_S}).json()
    assert _texts(response["messages"]) == ["one", "two", "three"]
    assert [gap["reason"] for gap in response["gaps"]] == ["lost_tail"]
    details = ask(node, "/v1/subscriptions/work")
    assert (details["dropped"], details["lost"]) == (0, 0)


async def test_a_websocket_without_credit_ends_with_its_subscription(start: Start) -> None:
    node = start()
    _subscribe(node, "work")
    url = node.url.replace("http", "ws") + "/v1/subscriptions/work:pull"
    async with websockets.connect(url) as socket:
        assert _call(node, "DELETE", "work").status_code == 204
        with pytest.raises(websockets.ConnectionClosedError, match="was deleted"):
            await asyncio.wait_for(socket.recv(), WAIT_S)


def test_node_acknowledges_automatically_without_explicit_acks(start: Start) -> None:
    node = start()
    _publish(node, ("a", "a1"), ("a", "a2"))
    for mode in ("auto", "none"):
        _subscribe(node, mode, ack=mode)
        assert _texts(_pull(node, mode)) + _texts(_pull(node, mode, wait_s=WAIT_S)) == ["a1", "a2"]
        until(lambda name=mode: _stats(node, name)["cursor"] == 2, "all messages are settled")
    _publish(node, ("a", "a3"))
    assert _texts(_pull(node, "none")) == ["a3"]
    node.kill()
    node.start()
    assert _pull(node, "none") == [], "messages settled before sending must not be redelivered"


@pytest.mark.medium
def test_pause_seek_and_update(start: Start) -> None:
    node = start()
    _subscribe(node, "work", order="none")
    _publish(node, *(("a", f"{number}") for number in range(5)))
    assert _call(node, "POST", "work:pause", {}).json()["paused"]
    node.kill()
    node.start()
    assert _pull(node, "work") == []
    assert _call(node, "POST", "work:resume").status_code == 200
    first = _pull(node, "work", max=3)
    assert _settle(node, "ack", "work", first[:2]) == ["ok", "ok"]
    # An update keeps the position and the leases.
    changed = {"topics": ["jobs"], "from": "earliest", "order": "key"}
    assert _call(node, "PUT", "work?replace=maybe", changed).json()["code"] == "invalid_parameter"
    assert _call(node, "PUT", "work?replace=true", changed).status_code == 200
    assert _pull(node, "work") == []
    assert _settle(node, "ack", "work", first[2:]) == ["ok"]
    (third,) = _pull(node, "work")
    assert third["payload"] == "3"
    assert _call(node, "POST", "work:seek", {"from": "offset:1"}).status_code == 200
    assert _texts(_pull(node, "work")) == ["1"]
    # A seek invalidates earlier leases, whether or not their messages were redelivered yet.
    assert _settle(node, "ack", "work", [first[1], third]) == ["stale", "stale"]
    node.kill()
    node.start()
    assert _settle(node, "ack", "work", [third]) == ["stale"]
    beyond = _call(node, "POST", "work:seek", {"from": "offset:6"})
    assert (beyond.status_code, beyond.json()["code"]) == (416, "offset_out_of_range")
    assert _stats(node, "work")["cursor"] == 1


def test_seek_to_read_cursor_moves_only_its_partitions(start: Start) -> None:
    node = start()
    publish_lines(node, "other", [{"payload": "o0"}])
    _publish(node, *(("", f"{number}") for number in range(4)))
    cursor = ask(node, "/v1/topics/jobs/messages?limit=2")["cursor"]
    _subscribe(node, "work", topics=["jobs", "other"])
    before = {message["topic"]: message for message in _pull(node, "work")}
    assert _call(node, "POST", "work:seek", {"from": f"cursor:{cursor}"}).status_code == 200
    node.kill()
    node.start()
    # Leases are invalidated only in the partitions that moved.
    assert _settle(node, "ack", "work", [before["jobs"], before["other"]]) == ["stale", "ok"]
    assert _texts(_pull(node, "work")) == ["2", "3"]
    offsets = [{"topic": "jobs", "offset": 3}, {"topic": "other", "partition": 0, "offset": 0}]
    assert _call(node, "POST", "work:seek", {"offsets": offsets}).status_code == 200
    # Partitions are loaded from disk one at a time.
    both = _pull(node, "work", wait_s=WAIT_S) + _pull(node, "work", wait_s=WAIT_S)
    assert sorted(_texts(both)) == ["3", "o0"]
    for wrong, code in (
        ({"from": "latest", "offsets": offsets}, "missing_member"),
        ({"offsets": [*offsets, {"topic": "jobs", "offset": 5}]}, "offset_out_of_range"),
        ({"offsets": [*offsets, {"topic": "jobs", "partition": 1, "offset": 0}]}, "invalid_member"),
        ({"offsets": [{"topic": "jobs"}]}, "missing_member"),
        ({"from": "cursor:x"}, "invalid_cursor"),
    ):
        rejected = _call(node, "POST", "work:seek", wrong)
        assert rejected.json()["code"] == code and _pull(node, "work") == [], rejected.text
    # A new subscription can start at the cursor too, but not at another topic's cursor.
    _subscribe(node, "new", **{"from": f"cursor:{cursor}"})
    assert _texts(_pull(node, "new")) == ["2", "3"]
    stranger = _call(node, "PUT", "no", {"topics": ["other"], "from": f"cursor:{cursor}"})
    assert (stranger.status_code, stranger.json()["code"]) == (400, "invalid_cursor")
    assert _call(node, "GET", "no").status_code == 404


@pytest.mark.medium
def test_legacy_subscription_can_be_pulled_and_survives_crash(start: Start) -> None:
    node = start()
    made = httpx.post(f"{node.url}/subscribe", json={"topic": "jobs", "id": "mine"}, timeout=WAIT_S)
    assert made.json()["pull"] == "/v1/subscriptions/mine:pull"
    _publish(node, ("a", "a1"))
    node.kill()
    node.start()
    assert ask(node, "/topics/jobs")["subscriber_count"] == 1
    more = httpx.post(f"{node.url}/subscribe", json={"topic": "more", "id": "mine"}, timeout=WAIT_S)
    assert more.json()["topics"] == ["jobs", "more"]
    assert _texts(_pull(node, "mine")) == ["a1"]
    # Added topics start at the log end, as the initial ones did.
    publish_lines(node, "old", [{"payload": "before"}])
    assert post(node, "/subscribe", {"topic": "old", "id": "mine"}).status_code == 200
    node.kill()
    node.start()
    publish_lines(node, "old", [{"payload": "after"}])
    assert _texts(_pull(node, "mine", wait_s=WAIT_S)) == ["after"]
    assert httpx.delete(f"{node.url}/subscribe/mine", timeout=WAIT_S).status_code == 200
    assert _call(node, "GET", "mine").status_code == 404


def test_legacy_routes_preserve_work_queue_config(start: Start) -> None:
    node = start()
    _subscribe(node, "work", lease_s=5)
    before = ask(node, "/v1/subscriptions/work")["config"]
    assert post(node, "/subscribe", {"topic": "more", "id": "work"}).status_code == 200
    after = ask(node, "/v1/subscriptions/work")["config"]
    assert after == before | {"topics": ["jobs", "more"]}
    assert post(node, "/unsubscribe", {"id": "work"}).status_code == 403
    assert ask(node, "/v1/subscriptions/work")["config"] == after
    # Messages matched by a pattern are reported under their topic name.
    assert post(node, "/subscribe", {"topic": "orders.*"}).status_code == 200
    publish_lines(node, "orders.new", [{"payload": "x"}])
    line = b"Received message on topic orders.new: id="
    until(lambda: line in node.log.read_bytes(), "the delivery is logged")


@pytest.mark.medium
def test_subscription_reports_stats(start: Start) -> None:
    node = start()
    _subscribe(node, "work", topics=["jobs", "more.*"])
    _publish(node, ("a", "a1"), ("a", "a2"), ("", "b"), ("", "c"))
    (first, second, third) = _pull(node, "work")
    assert _settle(node, "ack", "work", [second]) == ["ok"]
    assert _settle(node, "nack", "work", [third], delay_s=60) == ["ok"]
    reported = ask(node, "/v1/subscriptions/work")
    sums = {name: reported[name] for name in ("backlog", "in_flight", "delayed", "held", "dead")}
    assert sums == {"backlog": 3, "in_flight": 1, "delayed": 1, "held": 1, "dead": 0}
    assert (reported["partitions_count"], reported["estimated"]) == (1, ["backlog_bytes"])
    assert reported["backlog_bytes"] > 0 and reported["time_to_loss_s"] is None
    assert reported["oldest_unacked"] == first["timestamp"]
    (partition,) = reported["partitions"]
    assert (partition["topic"], partition["cursor"], partition["end"]) == ("jobs", 0, 4)
    put(node, "jobs", retention={"age_s": 3_600})
    assert 0 < ask(node, "/v1/subscriptions/work")["time_to_loss_s"] <= 3_600
    until(
        lambda: metric(node, "sprawl_subscription_deliveries_total") == 3, "deliveries are counted"
    )
    until(lambda: metric(node, "sprawl_subscription_acks_total") == 1, "the ack is counted")
    until(lambda: metric(node, "sprawl_subscription_backlog") == 3, "the backlog is reported")
    node.kill()
    node.start()
    reported = ask(node, "/v1/subscriptions/work")
    assert reported["in_flight"] == 1
    assert (reported["backlog"], reported["estimated"]) == (3, ["backlog_bytes"])


def test_subscriptions_are_listed_in_pages(start: Start) -> None:
    node = start()
    for name in ("jobs-2", "other", "jobs-1", "jobs-3"):
        _subscribe(node, name)
    page = ask(node, "/v1/subscriptions?prefix=jobs&limit=2")
    assert [one["name"] for one in page["subscriptions"]] == ["jobs-1", "jobs-2"]
    rest = ask(node, f"/v1/subscriptions?prefix=jobs&page_token={page['next_page_token']}")
    assert [one["name"] for one in rest["subscriptions"]] == ["jobs-3"]
    assert rest["next_page_token"] is None
    assert ask(node, "/v1/subscriptions?page_token=nobody")["subscriptions"][0]["name"] == "other"
