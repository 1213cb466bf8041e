"""A second node joins and serves the whole API."""

import contextlib
import json
import os
import pty
import subprocess
import sys
import threading
from collections.abc import Iterator

import httpx
import pytest
from websockets.sync.client import connect

from tests.support.api.calls import ask, loads, payloads, publish, store
from tests.support.nodes.cluster import Nodes, Pair, until_both_replicate
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Start a leader of all slots and a follower that replicates them."""
    nodes = Nodes(tmp_path_factory.mktemp("pair"), no_failover=True)
    first = nodes.start("one")
    made = first, nodes.start("two", first)
    until_both_replicate(made)
    yield made
    nodes.close()


def test_messages_published_on_any_node_are_readable_on_any_node(pair: Pair) -> None:
    for number, node in enumerate(pair):
        assert publish(node, "orders", str(number)).json()["offset"] == number
    for node in pair:
        assert payloads(node, "orders") == ["0", "1"]


def test_legacy_routes_work_on_any_node(pair: Pair) -> None:
    first, second = pair
    message = {"topic": "alias", "payload": "x", "id": "mine"}
    routed = ask(second, "/metrics")["router"]["messages_routed"]
    sent = httpx.post(f"{second.url}/publish", json=message, timeout=60).json()
    assert ask(second, "/metrics")["router"]["messages_routed"] == routed + 1
    for node in pair:
        for name in ("mine", sent["message_id"]):
            assert ask(node, f"/messages/{name}")["payload"] == "x"
        assert ask(node, "/topics/alias")["message_count"] == 1
        assert "alias" in ask(node, "/dht")["topics"]
    assert ask(first, "/topics") == ask(second, "/topics")


def test_lists_and_patterns_cover_everything_on_any_node(pair: Pair) -> None:
    for name in ("pattern.a", "pattern.b"):
        store(pair[1], name, name)
    for node in pair:
        listed = ask(node, "/v1/topics?prefix=pattern.")["topics"]
        assert [topic["name"] for topic in listed] == ["pattern.a", "pattern.b"]
        assert sorted(payloads(node, "pattern.*")) == ["pattern.a", "pattern.b"]


def test_consumers_on_all_nodes_share_a_subscription(pair: Pair) -> None:
    first, second = pair
    made = {"topics": ["work"], "from": "earliest"}
    assert httpx.put(f"{second.url}/v1/subscriptions/jobs", json=made).status_code == 201
    for number in range(4):
        store(second, "work", str(number))
    done = []
    for node in (first, second, first, second):
        url = f"{node.url}/v1/subscriptions/jobs"
        (message,) = httpx.post(f"{url}:pull", json={"max": 1, "wait_s": 30}, timeout=60).json()[
            "messages"
        ]
        other = second if node is first else first
        acked = httpx.post(
            f"{other.url}/v1/subscriptions/jobs:ack", json={"ack_ids": [message["ack_id"]]}
        )
        assert acked.json()["results"] == ["ok"]
        done.append(message["payload"])
    assert done == ["0", "1", "2", "3"]
    assert ask(first, "/v1/subscriptions/jobs") == ask(second, "/v1/subscriptions/jobs")


def test_groups_and_offsets_are_the_same_everywhere(pair: Pair) -> None:
    first, second = pair
    group = {"group_id": "g", "topic": "grouped", "members": ["m1", "m2"]}
    assert httpx.post(f"{second.url}/consumer-groups", json=group).status_code == 201
    offset = {"topic": "grouped", "group_id": "g", "offset": 7}
    assert httpx.post(f"{first.url}/offsets", json=offset).status_code == 200
    for node in pair:
        assert ask(node, "/consumer-groups/g")["members"] == ["m1", "m2"]
        assert ask(node, "/offsets/grouped/g")["committed_offset"] == 7


@pytest.mark.long
def test_a_stream_delivers_messages_published_on_the_other_node(pair: Pair) -> None:
    first, second = pair
    store(first, "streamed", "0")
    url = f"{second.url}/v1/topics/streamed/messages"
    seen: list[str] = []
    with httpx.stream("GET", url, headers={"Accept": "text/event-stream"}, timeout=60) as events:
        for line in events.iter_lines():
            if line.startswith("data: "):
                seen.append(json.loads(line.removeprefix("data: "))["payload"])
                if len(seen) == 3:
                    break
                threading.Thread(target=publish, args=(first, "streamed", str(len(seen)))).start()
    assert seen == ["0", "1", "2"]


def test_a_websocket_is_proxied(pair: Pair) -> None:
    first, second = pair
    store(first, "socket", "hello")
    address = f"ws://127.0.0.1:{second.port}/v1/topics/socket/messages"
    with connect(address) as socket:
        socket.send('{"credit":{"messages":10,"bytes":100000}}')
        assert json.loads(socket.recv(60))["payload"] == "hello"


def test_each_node_reports_members_and_leaders(pair: Pair) -> None:
    for node, name in zip(pair, ("one", "two"), strict=True):
        until(lambda node=node: len(ask(node, "/v1/cluster")["members"]) == 2)
        status = ask(node, "/status")
        assert (status["node_id"], status["cluster_members"]) == (name, ["one", "two"])
        assert status["leader"] == "one"
        assert status["is_leader"] is (name == "one")
        members = ask(node, "/v1/cluster")["members"]
        assert [member["leads"] for member in members] == [4096, 0]
        (row,) = ask(node, "/v1/slots")["slots"]
        assert (row["start"], row["end"], row["leader"]) == (0, 4096, "one")
        assert ask(node, "/health")["cluster_size"] == 2
        dht = ask(node, "/dht?detailed=true")
        assert dht["node_count"] == 2
        assert dht["finger_table"] == {"0": ["two"], "1": ["one"]}


def test_both_nodes_keep_everything(pair: Pair) -> None:
    receipt = publish(pair[1], "kept", "x").json()["durability"]
    assert (receipt["reached"], receipt["replicas"], receipt["fsynced"]) == ("quorum-disk", 2, 2)
    stored = [ask(node, "/store")["disk"]["stored_messages"] for node in pair]
    assert stored[0] == stored[1] > 0


def test_each_node_reports_the_load_of_both(pair: Pair) -> None:
    store(pair[1], "load", "x")
    for node in pair:
        first, second = loads(node)
        assert first["messages_received"] > 0
        assert (second["messages_received"], first["requests_forwarded"]) == (0, 0)
        assert second["requests_forwarded"] > 0
        assert min(first["memory_bytes"], second["memory_bytes"]) > 0


def test_sprawlctl_lists_all_nodes_through_any_node(pair: Pair) -> None:
    for node in pair:
        loads(node)
        head, *rows = ctl(node, "cluster").stdout.splitlines()
        assert head.split()[:5] == ["NODE_ID", "HTTP", "STATE", "LIVENESS", "LEADS"]
        assert [row.split()[:2] for row in rows] == [
            [name, f"127.0.0.1:{member.port}"]
            for name, member in zip(("one", "two"), pair, strict=True)
        ]


def test_sprawlctl_tests_pass_against_both_nodes_at_once(pair: Pair) -> None:
    done = ctl(pair[0], "test", "-n", pair[1].url)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("✅ Passed") == 3
    assert done.stdout.count("Metrics for") == 2


@pytest.mark.long
def test_sprawlctl_tests_name_an_unreachable_node(pair: Pair) -> None:
    done = ctl(pair[0], "test", "-n", "http://127.0.0.1:1")
    assert done.returncode == 1
    assert done.stdout.count("❌ Failed: no connection to http://127.0.0.1:1") == 3
    assert "Traceback" not in done.stderr


def test_the_live_view_counts_activity_per_node(pair: Pair) -> None:
    first, second = pair
    command = [sys.executable, "-m", "sprawl.cli.ctl", "top", "-n", second.url]
    command += ["--interval=100ms", "-o", "ndjson"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as top:
        assert top.stdout is not None
        seen: dict[str, dict[str, object]] = {}
        for line in top.stdout:
            row = json.loads(line)
            if row["received_per_s"] or row["forwarded_per_s"]:
                seen[row["node_id"]] = row
            if len(seen) == 2:
                break
            publish(second, "watched", "x")
        top.terminate()
        top.stdout.read()
    assert top.returncode == 130
    assert (seen["one"]["forwarded_per_s"], seen["two"]["received_per_s"]) == (0, 0)
    assert seen["one"]["leads"] == 4096
    assert first.is_running()


def test_the_live_view_redraws_in_place_on_a_terminal(pair: Pair) -> None:
    command = [sys.executable, "-m", "sprawl.cli.ctl", "top", "-n", pair[0].url]
    command += ["--interval=50ms", "--count=2"]
    environment = os.environ | {"COLUMNS": "200", "TERM": "xterm"}
    reader, writer = pty.openpty()
    with (
        subprocess.Popen(command, stdout=writer, env=environment) as top,
        os.fdopen(reader, "rb", 0) as tty,
    ):
        os.close(writer)
        shown = b""
        # On Linux, reading a pty fails once its last writer has closed it.
        with contextlib.suppress(OSError):
            while piece := tty.read(65_536):
                shown += piece
    assert top.returncode == 0
    first, *later = shown.decode().split("received_per_s")[1:]
    assert later
    # The cursor moves up before each redraw.
    assert "\x1b[1A" in first


def test_node_removal_first_shows_its_consequences(pair: Pair) -> None:
    reported = ctl(pair[1], "cluster", "remove", "one", "--dry-run", "-o", "json")
    effect = json.loads(reported.stdout)["effect"]
    assert "1 other node has their acknowledged messages" in effect
    assert "memory durability may be lost" in effect
    reported = ctl(pair[1], "cluster", "remove", "two", "--force")
    assert reported.returncode == 2
    assert reported.stderr.startswith(
        "Sprawl warning: two is a replica of 4096 slots; 1 other node has their acknowledged"
    )
    assert "never force removal on both nodes" in reported.stderr
    assert "use --yes" in reported.stderr
    assert ctl(pair[1], "cluster", "remove", "nobody", "--dry-run").returncode == 3
    assert len(ask(pair[0], "/v1/cluster")["members"]) == 2
