"""A repeated pull returns the same leases, on one node and on four."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime

import httpx
import pytest

from tests.support.api.calls import call
from tests.support.api.queues import KEYS, Queue
from tests.support.api.tiers import publish_lines
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("pull-ids"), no_failover=True)) as nodes:
        started = start_sharded(nodes, request.param, SPRAWL_ENABLE_AI="false")
        yield started
        for one in started:
            assert "Traceback" not in one.log.read_text()


def make_queue(cluster, name):
    call(cluster[0], "PUT", f"topics/{name}", partitions=8)
    return Queue(cluster[0], f"{name}-workers", topics=[name], lease_s=600, max_attempts=1)


def publish(queue, keys):
    topic = queue.name.removesuffix("-workers")
    publish_lines(queue.node, topic, [{"key": key, "payload": "job"} for key in keys])


def pull(node, queue, pull_id, **body):
    url = f"{node.url}{queue.path}:pull"
    response = httpx.post(url, json=body, headers={"Pull-Id": pull_id}, timeout=60)
    assert "sprawl-warning" not in response.headers
    return response.raise_for_status().json()


def without_ends(messages):
    return [one | {"lease_until": None} for one in messages]


def test_repeat_at_any_node_returns_the_leases_that_are_still_valid(cluster):
    queue = make_queue(cluster, "repeated")
    publish(queue, KEYS)
    first = pull(cluster[0], queue, "one")
    assert len(first["messages"]) == len(KEYS)
    for node in cluster:
        repeated = pull(node, queue, "one", lease_s=900)["messages"]
        assert without_ends(repeated) == without_ends(first["messages"])
        ends = [datetime.fromisoformat(one["lease_until"]).timestamp() for one in repeated]
        assert {round(end - time.time(), -2) for end in ends} == {900}
    assert pull(cluster[0], queue, "two")["messages"] == []

    queue.respond("ack", first["messages"][::2])
    rest = pull(cluster[-1], queue, "one")["messages"]
    assert without_ends(rest) == without_ends(first["messages"][1::2])

    queue.respond("ack", rest)
    publish(queue, "z")
    assert [one["key"] for one in pull(cluster[-1], queue, "one", wait_s=20)["messages"]] == ["z"]


@pytest.mark.parametrize("removal", ["ttl", "purge", "delete", "cancel"])
def test_repeat_returns_no_removed_message(cluster, removal):
    topic, kept = f"removed-{removal}", f"kept-{removal}"
    call(cluster[0], "PUT", f"topics/{topic}", partitions=8, ttl_s=3 if removal == "ttl" else 600)
    call(cluster[0], "PUT", f"topics/{kept}")
    queue = Queue(cluster[0], f"{topic}-workers", topics=[topic, kept], lease_s=600, order="none")
    publish_lines(cluster[0], kept, [{"payload": "kept"}])
    publish(queue, KEYS)
    first = pull(cluster[0], queue, "one")["messages"]
    assert len(pull(cluster[-1], queue, "one")["messages"]) == len(first) == len(KEYS) + 1
    if removal == "ttl":
        time.sleep(4)  # The guarantee allows a second after the TTL.
    elif removal == "purge":
        call(cluster[0], "POST", f"topics/{topic}:purge")
    elif removal == "delete":
        call(cluster[0], "DELETE", f"topics/{topic}")
    else:
        for message in (one for one in first if one["topic"] == topic):
            call(cluster[0], "POST", f"messages/{message['id']}:cancel")
    for node in cluster:
        assert [one["payload"] for one in pull(node, queue, "one")["messages"]] == ["kept"]


def test_repeat_of_a_pull_with_acks_leases_nothing_more(cluster):
    queue = make_queue(cluster, "acking")
    publish(queue, "aab")
    taken = {one["key"]: one for one in queue.take(2)}
    body = {"ack_ids": [taken["a"]["ack_id"]], "wait_s": 20}
    first = pull(cluster[0], queue, "one", **body)
    assert first["results"] == ["ok"] and [one["key"] for one in first["messages"]] == ["a"]
    publish(queue, "c")
    repeated = pull(cluster[-1], queue, "one", **body)["messages"]
    assert without_ends(repeated) == without_ends(first["messages"])
    assert queue.stat("in_flight") == 2


def test_repeat_takes_over_the_wait(cluster):
    queue = make_queue(cluster, "waiting")
    with ThreadPoolExecutor(3) as pool:
        waiting = pool.submit(pull, cluster[0], queue, "one", wait_s=50)
        until(lambda: queue.stat("consumers"), "the pull waits")
        for node in (cluster[-1], cluster[0]):
            replaced, waiting = waiting, pool.submit(pull, node, queue, "one", wait_s=50)
            assert replaced.result(30)["messages"] == []
        publish(queue, "a")
        assert [one["attempt"] for one in waiting.result(30)["messages"]] == [1]


def test_disconnected_pull_stops_waiting(cluster):
    queue = make_queue(cluster, "left")
    url = f"{cluster[-1].url}{queue.path}:pull"
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(url, json={"wait_s": 50}, headers={"Pull-Id": "one"}, timeout=0.3)
    until(lambda: not queue.stat("consumers"), "the pull ends", timeout_s=30)
    publish(queue, "a")
    assert len(queue.take(1)) == 1


@pytest.mark.parametrize("pull_id", ["", "a b", "x" * 65])
def test_invalid_id_is_rejected(cluster, pull_id):
    queue = make_queue(cluster, "invalid")
    response = httpx.post(
        f"{cluster[0].url}{queue.path}:pull", json={}, headers={"Pull-Id": pull_id}
    )
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")
    assert "Pull-Id" in response.json()["detail"]


def test_another_credential_does_not_get_the_leases(nodes, tmp_path):
    (auth_file := tmp_path / "auth.conf").write_text(
        "".join(
            f"token {name} admin sha256={hashlib.sha256(name.encode()).hexdigest()}\n"
            for name in ("one", "other")
        )
    )
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(auth_file), SPRAWL_ENABLE_AI="false")

    def send(token, method, path, **body):
        headers = {"Authorization": f"Bearer {token}", "Pull-Id": "same"}
        response = httpx.request(method, f"{node.url}/v1/{path}", json=body, headers=headers)
        return response.raise_for_status().json()

    send("one", "PUT", "subscriptions/work", topics=["jobs"])
    send("one", "POST", "topics/jobs/messages")
    pulled = [send(token, "POST", "subscriptions/work:pull") for token in ("one", "other", "one")]
    assert [len(one["messages"]) for one in pulled] == [1, 0, 1]
