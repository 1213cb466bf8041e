"""Reads on five nodes, none of which stores every partition."""

import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from itertools import count, islice

import httpx
import pytest
from websockets.sync.client import connect

from sprawl._native import cursor_decode, cursor_encode, decode_batches, slot_of
from tests.support.api.calls import ask, payloads, retry_unavailable
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

WIDTH = 16
NDJSON = "application/x-ndjson"
BATCH = "application/x-sprawl-batch"


@pytest.fixture(scope="module")
def factory(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("reads"))) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def cluster(factory):
    return start_sharded(factory)


def send(node, method, path, **more):
    return retry_unavailable(lambda: httpx.request(method, node.url + path, timeout=60, **more))


def create(node, topic):
    """Create a topic, and return a partition that the leader of partition 0 does not store."""
    response = send(node, "PUT", f"/v1/topics/{topic}", json={"partitions": WIDTH})
    assert response.status_code == 201, response.text
    rows = response.json()["partitions"]
    return next(row for row in rows if rows[0]["leader"] not in row["replicas"])


def put(node, topic, payload, partition=0, key=None):
    path = f"/v1/topics/{topic}/messages?partition={partition}"
    headers = {"Idempotency-Key": key or uuid.uuid4().hex}

    def attempt():
        response = send(node, "POST", path, content=payload, headers=headers)
        assert response.status_code in (200, 201, 504), response.text
        return response.is_success and response.json()["id"]

    return until(attempt)


def fill(node, topic, label):
    """Publish one message per partition and return the sorted payloads."""
    texts = [f"{partition:02}-{label}" for partition in range(WIDTH)]
    for partition, text in enumerate(texts):
        put(node, topic, text, partition)
    return texts


def read(node, topic, query=""):
    return ask(node, f"/v1/topics/{topic}/messages?{query}")


def texts_of(page):
    return sorted(message["payload"] for message in page["messages"])


@contextmanager
def stream(node, topic, query, form=NDJSON):
    """Yield an iterator over the payloads of a stream."""
    url = f"{node.url}/v1/topics/{topic}/messages?{query}"
    if form == "websocket":
        with connect(url.replace("http", "ws"), proxy=None, max_queue=None) as socket:
            socket.send(json.dumps({"credit": {"messages": 100_000}}))
            yield (json.loads(socket.recv(60))["payload"] for _ in count())
        return
    with httpx.stream("GET", url, headers={"Accept": form}, timeout=60) as response:
        assert response.status_code == 200, response.read()
        yield _payloads_of(response.iter_lines())


def _payloads_of(lines):
    heartbeats = 0
    for line in lines:
        assert '"reason"' not in line
        heartbeats += "heartbeat" in line
        assert heartbeats < 5, "the stream has stalled"
        if '"payload"' in line:
            heartbeats = 0
            yield json.loads(line.removeprefix("data:"))["payload"]


def test_one_page_has_every_acknowledged_message(cluster):
    create(cluster[0], "page")
    expected = []
    for node in cluster:
        expected = sorted(expected + fill(node, "page", node.name))
        for query in ("", "read=follower"):
            page = read(node, "page", query)
            assert (texts_of(page), page["up_to_date"]) == (expected, True)
    binary = send(cluster[1], "GET", "/v1/topics/page/messages", headers={"Accept": BATCH})
    assert sorted(record[3].decode() for record in decode_batches(binary.content)) == expected
    found, page = [], {"up_to_date": False}
    while not page["up_to_date"]:
        start = f"cursor:{page['cursor']}" if found else "earliest"
        page = read(cluster[len(found) % 5], "page", f"limit=7&from={start}")
        found += texts_of(page)
    assert sorted(found) == expected


def test_start_positions_in_memory_and_on_disk(cluster):
    node = cluster[2]
    remote = create(node, "start")["partition"]
    old = fill(node, "start", "a" * 200_000)
    cursor = read(node, "start", "from=latest&wait=0")["cursor"]
    time.sleep(0.05)
    between = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    time.sleep(0.05)
    new = fill(node, "start", "b")
    for tier in ("memory", "disk"):
        assert send(node, "POST", "/store/tiers", json={"topic": "start", "tier": tier}).is_success
        usage = ask(node, "/v1/topics/start")["partitions"][remote]["tiers"]
        assert usage[tier]["messages"] == 2
        assert sorted(payloads(node, "start")) == sorted(old + new)
        for start in (f"cursor:{cursor}", f"time:{between}", "offset:1"):
            with stream(node, "start", f"from={start}") as messages:
                assert sorted(islice(messages, WIDTH)) == new
        assert texts_of(read(node, "start", f"from=offset:1&partition={remote}")) == [new[remote]]
        page = read(node, "start", f"from=time:{between}")
        with stream(node, "start", f"from=cursor:{page['cursor']}") as rest:
            assert sorted([*texts_of(page), *islice(rest, WIDTH - len(page["messages"]))]) == new


def test_positions_outside_a_remote_partition_are_rejected(cluster):
    node = cluster[3]
    remote = create(node, "range")["partition"]
    put(node, "range", "x", remote)
    entries = cursor_decode(read(node, "range")["cursor"])
    topic_id, _, stamp, _ = entries[remote]

    def code_at(stamp, offset):
        entries[remote] = (topic_id, remote, stamp, offset)
        path = f"/v1/topics/range/messages?from=cursor:{cursor_encode(entries)}"
        return send(node, "GET", path).json().get("code")

    assert code_at(stamp, 1) is None
    assert code_at(stamp, 2) == "offset_out_of_range"
    # This cursor claims to have read the message an hour before it was appended.
    assert code_at(stamp - 36_000, 1) == "cursor_diverged"
    assert send(node, "POST", "/v1/topics/range:purge", json={}).is_success
    until(lambda: code_at(stamp, 0) == "offset_expired")
    assert payloads(node, "range") == []


def test_long_poll_wakes_for_a_remote_partition(cluster):
    remote = create(cluster[0], "poll")["partition"]
    page = read(cluster[0], "poll")
    with ThreadPoolExecutor() as pool:
        for node in cluster:
            polled = pool.submit(read, node, "poll", f"wait=50&from=cursor:{page['cursor']}")
            put(cluster[1], "poll", node.name, remote)
            page = polled.result(30)
            assert texts_of(page) == [node.name]


def test_long_poll_without_a_match_ends_after_its_wait(cluster):
    put(cluster[0], "filtered", "x", create(cluster[0], "filtered")["partition"])
    # Fetching a page extends the deadline to 30 s.
    url = f"{cluster[0].url}/v1/topics/filtered/messages?key=other&wait=2"
    assert retry_unavailable(lambda: httpx.get(url, timeout=25)).json()["messages"] == []


def test_pattern_streams_include_topics_created_later(cluster):
    create(cluster[0], "live.old")
    fill(cluster[0], "live.old", "before")
    with ExitStack() as stack:
        forms = zip(cluster[1:4], (NDJSON, "text/event-stream", "websocket"), strict=True)
        streams = [
            stack.enter_context(stream(n, "live.*", "from=latest", form)) for n, form in forms
        ]
        create(cluster[4], "live.new")
        expected = fill(cluster[4], "live.old", "old") + fill(cluster[4], "live.new", "new")
        for messages in streams:
            assert sorted(islice(messages, len(expected))) == sorted(expected)


def test_counts_and_lookups_on_every_node(cluster):
    create(cluster[0], "counted")
    ids = [put(cluster[0], "counted", str(at), at, key=f"key-{at}") for at in range(WIDTH)]
    for node in cluster:
        topic = ask(node, "/v1/topics/counted")
        assert [row["high_offset"] for row in topic["partitions"]] == [1] * WIDTH
        (listed,) = ask(node, "/v1/topics?prefix=counted")["topics"]
        assert (listed["messages"], listed["bytes"]) == (WIDTH, topic["bytes"])
        assert ask(node, "/topics/counted")["message_count"] == WIDTH
        legacy = {row["name"]: row["message_count"] for row in ask(node, "/topics")["topics"]}
        assert legacy["counted"] == WIDTH
    for at, message_id in enumerate(ids):
        node = cluster[at % 5]
        assert ask(node, f"/v1/messages/{message_id}")["payload"] == str(at)
        assert ask(node, f"/messages/key-{at}")["message_id"] == message_id
    assert send(cluster[1], "GET", "/v1/messages/no-such-key").status_code == 404
    assert send(cluster[1], "HEAD", "/v1/topics/counted/messages?from=offset:1").status_code == 200


def test_stream_continues_when_a_remote_leader_fails(cluster):
    leader = create(cluster[0], "failover")["leader"]
    victim = next(node for node in cluster if node.name == leader)
    node = next(node for node in cluster if node is not victim)
    with stream(node, "failover", "from=earliest") as messages:
        expected = fill(node, "failover", "a")
        victim.kill()
        expected += fill(node, "failover", "b")
        assert sorted(islice(messages, len(expected))) == sorted(expected)
        victim.start()
        until_settled(cluster)
        expected = fill(node, "failover", "c")
        assert sorted(islice(messages, WIDTH)) == expected


def test_slot_0_without_a_leader_blocks_only_its_own_partitions(cluster):
    rows = slot_rows(cluster[0])
    leader, replicas = rows[0]["leader"], rows[0]["replicas"]
    down = {leader, next(name for name in replicas if name != leader)}
    node = next(node for node in cluster if node.name not in replicas)
    healthy = next(
        t for n in count() if not down <= set(rows[slot_of(t := f"up.{n}", 0)]["replicas"])
    )
    blocked = next(t for n in count() if slot_of(t := f"down.{n}", 0) == 0)
    for topic in (healthy, blocked):
        put(node, topic, topic)
    victims = [node for node in cluster if node.name in down]
    try:
        for victim in victims:
            victim.kill()
        assert payloads(node, healthy) == payloads(node, "up.*") == [healthy]
        assert ask(node, "/v1/topics?prefix=up.")["topics"][0]["messages"] == 1
        response = httpx.get(f"{node.url}/v1/topics/down.*/messages", timeout=60)
        assert (response.status_code, response.json().get("code")) == (503, "no_leader")
    finally:
        for victim in victims:
            victim.spawn()
        until_settled(cluster)


def test_stream_continues_while_slots_move(factory, cluster):
    node = cluster[1]
    create(node, "moving")
    with stream(node, "moving", "from=earliest") as messages, ThreadPoolExecutor() as pool:
        cluster.append(factory.make("n5", cluster[0]))
        cluster[-1].spawn()
        settled, is_last = pool.submit(until_settled, cluster), False
        while not is_last:
            is_last = settled.done()
            expected = fill(node, "moving", uuid.uuid4().hex)
            assert sorted(islice(messages, WIDTH)) == expected
        settled.result()


def test_first_complete_read_after_a_full_restart_has_everything(cluster):
    create(cluster[0], "restart")
    expected = fill(cluster[0], "restart", "x")
    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    until(cluster[0].is_ready)
    assert sorted(payloads(cluster[0], "restart")) == expected
    until_settled(cluster)
