"""A team's read, partition and storage quotas apply over HTTP and Kafka, and only to that team."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from itertools import islice

import pytest
from confluent_kafka.admin import NewPartitions, NewTopic
from websockets.sync.client import connect

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import TIMEOUT_S, error_name, eventually
from tests.support.kafka.teams import Team, logged_in, sasl_config
from tests.support.kafka.wire import FETCH, batch, fetch_request, values
from tests.support.nodes.sprawlctl import run_ctl

MESSAGES, PULL = "/v1/topics/@.t/messages", "/v1/subscriptions/@:pull"
EARLIEST = f"{MESSAGES}?from=earliest"
SIZE = 50_000


def fill(team, count, ack="explicit"):
    """Publish to a topic with a subscription, and return the last message's id."""
    team.call("PUT", "/v1/topics/@.t", json={}).raise_for_status()
    config = {"topics": [f"{team.name}.t"], "ack": ack}
    team.call("PUT", "/v1/subscriptions/@", json=config).raise_for_status()
    for _ in range(count):
        receipt = team.call("POST", MESSAGES, content=os.urandom(SIZE // 2).hex())
    return receipt.raise_for_status().json()["id"]


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", EARLIEST), ("POST", PULL), ("GET", "/v1/messages/ID"), ("GET", "/messages/ID")],
)
def test_a_read_over_the_quota_blocks_only_that_users_reads(sprawl, method, path):
    team, other = Team(sprawl, read_bytes_per_s=100), Team(sprawl, read_bytes_per_s=100)
    path = path.replace("ID", fill(team, len(sprawl.nodes)))
    fill(other, 1)
    body = {"wait_s": 30} if method == "POST" else None
    for node in sprawl.nodes:
        assert len(team.call(method, path, node, json=body).content) > SIZE
        for rejected in (
            team.call(method, path, node, json=body),
            team.call("GET", "/v1/subscriptions/@/dead-letters", node),
            team.call("GET", "/v1/subscriptions/@/messages", node),
        ):
            assert rejected.status_code == 429 and int(rejected.headers["retry-after"]) > 300
            assert "quota of 100 read bytes per second" in rejected.text
        assert team.status("POST", MESSAGES, node, content="x") == 201
        assert team.status("GET", "/v1/subscriptions/@", node) == 200
        assert other.status("GET", EARLIEST, node) == 200


def test_an_earlier_users_read_on_a_shared_connection_is_not_charged(sprawl):
    team, unlimited = Team(sprawl, read_bytes_per_s=1), Team(sprawl)
    fill(unlimited, 1)
    assert unlimited.status("GET", EARLIEST) == 200
    fill(team, 1)
    assert team.status("GET", EARLIEST) == 200


def test_raising_the_read_quota_shortens_the_wait(sprawl):
    team = Team(sprawl, read_bytes_per_s=1)
    fill(team, 1)
    assert [team.status("GET", EARLIEST) for _ in range(2)] == [200, 429]
    team.set_quotas(read_bytes_per_s=10**6)
    eventually(lambda: team.status("GET", EARLIEST) == 200)


def stream(team, node, path, accept):
    url = node.url + path.replace("@", team.name)
    if accept == "websocket":
        with connect("ws" + url.removeprefix("http"), additional_headers=team.headers) as socket:
            socket.send(json.dumps({"credit": {"messages": 1000}}))
            while True:
                yield socket.recv(TIMEOUT_S)
    with team.sprawl.http.stream("GET", url, headers=team.headers | {"Accept": accept}) as response:
        yield from response.raise_for_status().iter_lines()


@pytest.mark.long
@pytest.mark.parametrize("accept", ["text/event-stream", "websocket"])
@pytest.mark.parametrize("path", [EARLIEST, PULL])
def test_a_stream_is_slowed_down_and_loses_nothing(sprawl, path, accept):
    team, count = Team(sprawl, read_bytes_per_s=20 * SIZE), 80
    fill(team, count, "auto")
    leader = team.leader("@.t")
    node = next((one for one in sprawl.nodes if one is not leader), leader)
    started_s, lines = time.monotonic(), stream(team, node, path, accept)
    messages = (json.loads(line.removeprefix("data:")) for line in lines if len(line) > SIZE)
    assert [next(messages)["offset"] for _ in range(count)] == list(range(count))
    # Four seconds of data, less the burst and the last batch.
    assert time.monotonic() - started_s > 2
    lines.close()


@pytest.mark.long
@pytest.mark.parametrize("index", [0, -1])
def test_a_stream_with_a_backlog_leaves_quota_for_other_reads(sprawl, index):
    # A batch spans several forwarding windows. At most one node owns the subscription.
    team, count = Team(sprawl, read_bytes_per_s=20 * SIZE), 160
    message_id = fill(team, count, "auto")
    node = sprawl.nodes[index]
    lines = stream(team, node, PULL, "text/event-stream")
    messages = (line for line in lines if len(line) > SIZE)

    def read(wanted):
        return len(list(islice(messages, wanted)))

    assert read(50) == 50
    statuses = set()
    with ThreadPoolExecutor(1) as pool:
        rest = pool.submit(read, count - 50)
        while 200 not in statuses and not wait([rest], timeout=0.1).done:
            statuses.add(team.status("GET", f"/v1/messages/{message_id}", node))
        assert rest.result() == count - 50 and 200 in statuses
    lines.close()


@pytest.mark.long
def test_a_kafka_consumer_is_slowed_down_and_loses_nothing(sprawl):
    team, offset, throttled = Team(sprawl, read_bytes_per_s=4 * SIZE), 0, timedelta()
    fill(team, 12)
    with logged_in(team.leader("@.t"), team.token) as wire:
        started_s = time.monotonic()
        while offset < 12:
            response = wire.call(FETCH, 11, fetch_request(f"{team.name}.t", offset))
            (_,) = values(response.responses[0].partitions[0])
            offset, throttled = offset + 1, throttled + response.throttle_time
    assert time.monotonic() - started_s > 2 and throttled


def test_an_overdrawn_fetch_is_empty_and_shares_the_quota_with_http(sprawl):
    team = Team(sprawl, read_bytes_per_s=100)
    fill(team, 2)
    with logged_in(leader := team.leader("@.t"), team.token) as wire:
        assert len(values(wire.fetch(f"{team.name}.t"))) == 1
        empty = wire.fetch(f"{team.name}.t", 1)
        assert (empty.error_code, empty.high_watermark, values(empty)) == (0, 2, [])
        assert team.status("GET", EARLIEST, leader) == 429
        team.set_quotas(read_bytes_per_s=0)
        eventually(lambda: values(wire.fetch(f"{team.name}.t", 1)))


def test_every_way_to_add_partitions_is_limited(sprawl):
    team, other = Team(sprawl), Team(sprawl, partitions=4)
    assert team.status("PUT", "/v1/topics/@.a", json={"partitions": 3}) == 201
    team.set_quotas(partitions=4)
    assert team.status("PUT", "/v1/topics/@.b", json={}) == 201
    rejected = team.call("PUT", "/v1/topics/@.c", json={})
    assert rejected.status_code == 429 and "use 4 of its quota of 4 partitions" in rejected.text
    assert team.status("PUT", "/v1/topics/@.a", json={"partitions": 4}) == 429
    assert team.status("POST", "/v1/topics/@.c/messages", content="x") == 429
    admin, new = sprawl.admin(), [NewTopic(f"{team.name}.c", 1)]
    for futures in (
        admin.create_topics(new),
        admin.create_topics(new, validate_only=True),
        admin.create_partitions([NewPartitions(f"{team.name}.b", 2)]),
    ):
        assert error_name(futures) == "POLICY_VIOLATION"
    assert team.status("PUT", "/v1/topics/@.a", json={"partitions": 3, "ttl_s": 60}) == 200
    assert other.status("PUT", "/v1/topics/@.a", json={"partitions": 4}) == 201
    assert team.status("DELETE", "/v1/topics/@.a") == 204
    assert team.status("PUT", "/v1/topics/@.c", json={}) == 201
    assert team.status("POST", "/v1/topics/@.a:undelete") == 429
    assert {team.whoami(node)["usage"]["partitions"] for node in sprawl.nodes} == {2}


def test_concurrent_creations_do_not_exceed_the_partition_quota(sprawl):
    team = Team(sprawl, partitions=3)
    topics = [NewTopic(f"{team.name}.t{number}", 1) for number in range(16)]
    futures = sprawl.admin(**sasl_config(team.token)).create_topics(topics)
    assert sum(one.exception(TIMEOUT_S) is None for one in futures.values()) == 3


@pytest.mark.long
def test_the_storage_quota_counts_all_leaders_until_a_purge(sprawl):
    team, other = Team(sprawl), Team(sprawl, stored_bytes=8 * SIZE)
    team.call("PUT", "/v1/topics/@.large", json={"partitions": 8}).raise_for_status()
    team.call("PUT", "/v1/topics/@.t", json={}).raise_for_status()
    team.set_quotas(stored_bytes=8 * SIZE)
    for partition in range(8):
        sprawl.publish(f"{team.name}.large", [os.urandom(SIZE)], partition)
    size = team.call("GET", "/v1/topics/@.large").json()["bytes"]
    usage = {"partitions": 9, "stored_bytes": size}
    eventually(lambda: all(team.whoami(node)["usage"] == usage for node in sprawl.nodes))
    rejected = team.call("POST", MESSAGES, content="x")
    assert rejected.status_code == 507 and f"its quota is {8 * SIZE}" in rejected.text
    body = {"messages": [{"topic": f"{team.name}.t", "payload": "x"}]}
    assert team.status("POST", "/v1/transactions", json=body) == 507
    with logged_in(team.leader("@.t"), team.token) as wire:
        produced = wire.produce(f"{team.name}.t", batch(b"x"))
        assert produced.error_code == ErrorCode.kafka_storage_error
    assert other.status("POST", MESSAGES, content="x") == 201
    assert team.status("GET", "/v1/topics/@.large/messages?from=earliest") == 200
    metrics = sprawl.call("GET", "/metrics", headers={"Accept": "text/plain"}).text
    assert f'sprawl_quota_used_bytes{{user="{team.name}"}}' in metrics
    eventually(lambda: team.name in str(sprawl.get("/health")["problems"]))
    assert team.status("DELETE", "/v1/topics/@.large") == 204
    assert team.status("POST", MESSAGES, content="x") == 507
    team.call("POST", "/v1/topics/@.large:purge", json={}).raise_for_status()
    eventually(lambda: team.status("POST", MESSAGES, content="x") == 201)


@pytest.mark.long
def test_doctor_reports_a_full_quota_once_and_succeeds(sprawl):
    fill(Team(sprawl, partitions=1), 1)
    warning = "WARNING quota_nearly_reached: partition quota is 100% used"

    def succeeds_with_warning():
        done = run_ctl(
            "doctor", "-n", sprawl.nodes[0].url, env=os.environ | {"SPRAWL_TOKEN": sprawl.token}
        )
        return done.returncode == 0 and done.stdout.count(warning) == 1

    eventually(succeeds_with_warning)


@pytest.mark.long
def test_topic_quotas_apply_after_a_restart(sprawl):
    team = Team(sprawl, partitions=1, stored_bytes=SIZE)
    fill(team, 1)
    node = team.leader("@.t")
    node.kill()
    node.start()
    eventually(lambda: team.whoami(node)["usage"]["stored_bytes"] > SIZE)
    eventually(lambda: team.status("POST", MESSAGES, node, content="x") == 507)
    eventually(lambda: team.status("PUT", "/v1/topics/@.b", node, json={}) == 429)
    # Health names only the user with the highest usage, which another test checks.
    team.set_quotas(partitions=0, stored_bytes=0)
