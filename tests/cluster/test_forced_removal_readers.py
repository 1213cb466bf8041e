"""Readers that are past the messages lost in a forced removal do not skip the new ones."""

import json
from collections import Counter, defaultdict
from itertools import count

import httpx
import pytest
from websockets.sync.client import connect

from sprawl._native import cursor_decode, slot_of
from tests.cluster.lost_nodes import force, lose, until_replicated
from tests.support.api.calls import ask, call, publish
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PARTITIONS = range(256)


def partition_rows(node, topic):
    def with_leaders():
        rows = slot_rows(node)
        return all(row["leader"] for row in rows) and rows

    rows = until(with_leaders)
    return [rows[slot_of(topic, partition)] for partition in PARTITIONS]


def create_topic(node, topic, lost):
    """Create a topic, and return the partitions that only the ``lost`` nodes store."""
    call(node, "PUT", f"topics/{topic}", partitions=len(PARTITIONS))
    names, rows = {one.name for one in lost}, partition_rows(node, topic)
    emptied = [at for at in PARTITIONS if names.issuperset(rows[at]["replicas"])]
    assert emptied
    return emptied


def publish_to(node, topic, partitions, payload):
    for at in partitions:
        options = {"params": {"partition": at}, "headers": {"Idempotency-Key": f"{payload}-{at}"}}
        until(lambda options=options: publish(node, topic, payload, **options).is_success)


def remove_all(lost, survivors):
    lose(lost, survivors[0])
    for node in lost:
        force(survivors[0], node.name)
    until_replicated(survivors)


def test_a_cursor_is_rejected_wherever_its_partition_is_stored(nodes):
    cluster = start_sharded(nodes, 5)
    until_all_vote(cluster)
    lost, survivors = cluster[:3], cluster[3:]
    node, path = survivors[0], "/v1/topics/wide/messages?wait=0"
    emptied = create_topic(node, "wide", lost)
    publish_to(node, "wide", emptied, "lost")
    cursors = {at: ask(node, f"{path}&from=latest&partition={at}")["cursor"] for at in emptied}
    remove_all(lost, survivors)
    for name in ("n5", "n6"):
        survivors.append(nodes.make(name, node))
        survivors[-1].spawn()
    until_settled(survivors)

    # The leader of partition 0 serves the reads, both as a follower and without a replica.
    rows = partition_rows(node, "wide")
    assert len({frozenset(rows[at]["replicas"]) for at in emptied}) > 1

    def read_error(cursor, partition):
        def read():
            # 416 is correct while the node cannot rule out replication lag.
            response = httpx.get(f"{node.url}{path}&from=cursor:{cursor}", timeout=60)
            return response.status_code not in {416, 503} and response.json()

        body = until(read)
        return body.get("code"), body["cursor"], cursor_decode(body["cursor"])[partition][3]

    def assert_diverged(partition):
        code, cursor, resume_at = read_error(cursors[partition], partition)
        assert (code, resume_at) == ("cursor_diverged", 0)
        # A replica's log can start after the skipped offsets, in this partition or another one.
        assert read_error(cursor, partition)[0] is None

    for partition in emptied:
        assert_diverged(partition)
    publish_to(node, "wide", emptied, "new")
    for partition in emptied:
        assert_diverged(partition)
    for member in survivors:
        assert "compare the clocks" not in member.log.read_text()


def read_events(lines, messages_count):
    """Return the payloads and gap reasons of each partition."""
    events, heartbeats_count = defaultdict(list), 0
    while messages_count and heartbeats_count < 8:
        match json.loads(next(lines)):
            case {"gap": {"partition": partition, "reason": reason}}:
                events[partition].append(reason)
            case {"partition": partition, "payload": payload}:
                events[partition].append(payload)
                messages_count -= 1
            case _:
                heartbeats_count += 1
    return events


def split_keeping_raft_majority(cluster):
    """Return the replicas of some slots, the other nodes, and the slot table."""

    def five_voters():
        members = ask(cluster[0], "/v1/cluster")["members"]
        names = {member["node_id"] for member in members if member["voter"]}
        return len(names) == 5 and names

    voters, rows = until(five_voters), slot_rows(cluster[0])
    counts = Counter(frozenset(row["replicas"]) for row in rows)
    lost_names = max((names for names in counts if not names <= voters), key=counts.get)
    lost = [one for one in cluster if one.name in lost_names]
    return lost, [one for one in cluster if one not in lost], rows


def test_an_open_stream_reports_a_gap_and_delivers_the_new_messages(nodes):
    cluster = start_sharded(nodes, 7)
    # The stream stays open, because Raft and the slot of partition 0 keep their majorities.
    lost, survivors, rows = split_keeping_raft_majority(cluster)
    lost_names = {one.name for one in lost}
    names = (f"t{number}" for number in count())
    topic = next(one for one in names if lost_names.isdisjoint(rows[slot_of(one, 0)]["replicas"]))
    node = survivors[0]
    emptied = create_topic(node, topic, lost)
    written = [0, *emptied]

    url = f"{node.url}/v1/topics/{topic}/messages"
    headers = {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", url, headers=headers, timeout=60) as response:
        lines = response.iter_lines()
        publish_to(node, topic, written, "old")
        assert read_events(lines, len(written)) == {at: ["old"] for at in written}
        remove_all(lost, survivors)
        publish_to(node, topic, written, "new")
        publish_to(node, topic, written, "newer")
        expected = {0: ["new", "newer"]} | {at: ["restored", "new", "newer"] for at in emptied}
        assert read_events(lines, 2 * len(written)) == expected


def test_forwarded_streams_that_resume_after_the_removal_report_a_gap(nodes):
    cluster = start_sharded(nodes, 7)
    lost, survivors, rows = split_keeping_raft_majority(cluster)
    names, lost_names = (f"t{number}" for number in count()), {one.name for one in lost}
    topic = next(one for one in names if lost_names == set(rows[slot_of(one, 0)]["replicas"]))
    node = survivors[0]
    call(node, "PUT", f"topics/{topic}")
    url = f"{node.url}/v1/topics/{topic}/messages"
    with (
        httpx.stream(
            "GET", url, headers={"Accept": "application/x-ndjson"}, timeout=60
        ) as response,
        connect(url.replace("http", "ws", 1), ping_interval=None) as socket,
    ):
        socket.send('{"credit":{"messages":9}}')
        streams = response.iter_lines(), iter(lambda: socket.recv(60), None)
        publish_to(node, topic, [0], "old")
        for stream in streams:
            assert read_events(stream, 1) == {0: ["old"]}
        remove_all(lost, survivors)
        publish_to(node, topic, [0], "new")
        for stream in streams:
            assert read_events(stream, 1) == {0: ["restored", "new"]}
