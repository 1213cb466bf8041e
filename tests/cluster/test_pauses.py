"""Clients connected to surviving nodes while the leader crashes, stops or hangs."""

import itertools
import json
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from socket import create_connection
from typing import Any, Final

import httpx
import pytest
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from sprawl._native import decode_batches
from tests.support.api.calls import DEADLINE_S, ask, payloads, publish
from tests.support.api.cluster_status import stored
from tests.support.api.subscriptions import subscribe
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import leader_first
from tests.support.nodes.three_nodes import start_three
from tests.support.polling import until

_MESSAGES: Final = "/v1/topics/t/messages"
_EVENTS: Final = "text/event-stream"
_LINES: Final = "application/x-ndjson"
# Header size of a frame under 126 bytes. It counts against credit.
_SHORT_HEAD_BYTES: Final = 2


class Client(threading.Thread):
    """Reads until stopped. ``seen`` holds the payloads in order, ``error`` any fatal error."""

    def __init__(self, messages: Callable[[], Iterable[dict[str, Any]]]) -> None:
        super().__init__(daemon=True)
        self._messages = messages
        self.seen: list[str] = []
        self.error: Exception | None = None
        self.start()

    def run(self) -> None:
        try:
            for message in self._messages():
                self.seen.append(message["payload"])
        except Exception as error:  # noqa: BLE001 # the test looks at it
            self.error = error


def stream(node: NodeProcess, path: str, kind: str) -> Iterator[dict[str, Any]]:
    """Read messages from one streaming connection."""
    headers = {"Accept": kind}
    with httpx.stream("GET", node.url + path, headers=headers, timeout=DEADLINE_S) as response:
        assert response.status_code == 200
        for line in response.iter_lines():
            text = line.removeprefix("data: ")
            if text.startswith('{"id"'):
                yield json.loads(text)


def socket(node: NodeProcess, path: str) -> Iterator[dict[str, Any]]:
    """Read messages from a WebSocket, granting one credit per message received."""
    address = node.url.replace("http", "ws") + path
    with connect(address, open_timeout=DEADLINE_S, ping_interval=None) as opened:
        opened.send(json.dumps({"credit": {"messages": 5}}))
        while True:
            yield json.loads(opened.recv())
            opened.send(json.dumps({"credit": {"messages": 1}}))


def pull(node: NodeProcess, path: str) -> list[dict[str, Any]]:
    """Read messages with one long-poll request."""
    response = httpx.post(node.url + path, json={"wait_s": 5 * DEADLINE_S}, timeout=6 * DEADLINE_S)
    assert response.status_code == 200, response.text
    found: list[dict[str, Any]] = response.json()["messages"]
    return found


def freeze(node: NodeProcess) -> None:
    """Simulate a power failure: the node's connections stay open but silent."""
    node.signal(signal.SIGSTOP)


@pytest.mark.long
@pytest.mark.parametrize("end", [NodeProcess.kill, NodeProcess.stop, freeze])
@pytest.mark.single_leader
def test_proxied_readers_see_only_a_pause_during_failover(
    nodes: Nodes, end: Callable[[NodeProcess], object]
) -> None:
    made = start_three(nodes)
    coordinator, others = made.pop("one"), list(made.items())

    def send(topic: str, payload: str) -> None:
        headers = {"Idempotency-Key": payload}
        until(lambda: publish(others[0][1], topic, payload, headers=headers).status_code < 300)

    send("t", "0")
    topics: list[Client] = []
    subscribed: list[Client] = []
    pulls: list[Client] = []
    # One of the two becomes leader and the other proxies to it.
    for name, node in others:
        for kind, topic in (("events", "t"), ("socket", "t"), ("late", "late")):
            config = {"topics": [topic], "from": "earliest", "order": "none"}
            url = f"{coordinator.url}/v1/subscriptions/{kind}-{name}"
            assert httpx.put(url, json=config, timeout=60).status_code == 201
        topics += (Client(partial(stream, node, _MESSAGES, kind)) for kind in (_EVENTS, _LINES))
        topics.append(Client(partial(socket, node, _MESSAGES)))
        path = "/v1/subscriptions/%s-" + name + ":pull"
        subscribed.append(Client(partial(stream, node, path % "events", _EVENTS)))
        subscribed.append(Client(partial(socket, node, path % "socket")))
        pulls.append(Client(partial(pull, node, path % "late")))
    streams = [*topics, *subscribed]
    until(lambda: all(client.seen for client in streams))
    for name, _ in others:
        until(lambda: ask(coordinator, f"/v1/subscriptions/late-{name}")["consumers"])  # noqa: B023 # it has run before the next
    for number in range(1, 20):
        send("t", str(number))
    end(coordinator)
    for number in range(20, 40):
        send("t", str(number))
    send("late", "now")
    sent = [str(number) for number in range(40)]
    until(lambda: all(client.error or set(client.seen) >= set(sent) for client in streams))
    assert [client.error for client in streams] == [None] * 10
    assert [client.seen for client in topics] == [sent] * 6
    until(lambda: not any(client.is_alive() for client in pulls))
    assert [(client.seen, client.error) for client in pulls] == [(["now"], None)] * 2
    nodes.close()
    for client in streams:
        client.join(DEADLINE_S)


def batches(node: NodeProcess, path: str, go_on: threading.Event) -> Iterator[dict[str, Any]]:
    """Read a binary WebSocket, returning byte credit in fragments and pausing inside grant 20."""

    def grant(size: int, *, rests: bool) -> Iterator[str]:
        yield '{"credit":'
        assert not rests or go_on.wait(DEADLINE_S)
        yield f'{{"bytes":{size}}}}}'

    address, binary = node.url.replace("http", "ws") + path, [Subprotocol("sprawl.binary")]
    with connect(
        address, subprotocols=binary, open_timeout=DEADLINE_S, ping_interval=None
    ) as opened:
        opened.send(grant(1, rests=False))
        for count in itertools.count(1):
            batch = opened.recv()
            assert isinstance(batch, bytes), batch
            (record,) = decode_batches(batch)
            yield {"payload": (record[3] or b"").decode()}
            opened.send(grant(_SHORT_HEAD_BYTES + len(batch), rests=count == 20))


@pytest.mark.long
@pytest.mark.parametrize("end", [NodeProcess.kill, NodeProcess.stop])
@pytest.mark.single_leader
def test_a_multi_partition_binary_websocket_survives_leader_loss(
    nodes: Nodes, end: Callable[[NodeProcess], object]
) -> None:
    made = start_three(nodes)
    coordinator, others = made.pop("one"), list(made.values())
    assert httpx.put(
        f"{coordinator.url}/v1/topics/t", json={"partitions": 4}, timeout=60
    ).is_success

    def send(number: int) -> None:
        path, headers = f"{_MESSAGES}?partition={number % 4}", {"Idempotency-Key": str(number)}
        url = others[0].url + path
        until(lambda: httpx.post(url, content=str(number), headers=headers, timeout=60).is_success)

    for number in range(30):
        send(number)
    go_on = threading.Event()
    paths = _MESSAGES, "/v1/topics/*/messages"
    clients = [Client(partial(batches, node, path, go_on)) for node in others for path in paths]
    until(lambda: all(client.error or len(client.seen) == 20 for client in clients))
    end(coordinator)
    for number in range(30, 40):
        send(number)
    go_on.set()
    until(lambda: all(client.error or len(client.seen) >= 40 for client in clients))
    assert [client.error for client in clients] == [None] * 4
    for client in clients:
        in_partitions = sorted(map(int, client.seen), key=lambda number: number % 4)
        assert in_partitions == [number for first in range(4) for number in range(first, 40, 4)]
    nodes.close()
    for client in clients:
        client.join(DEADLINE_S)


@pytest.mark.long
def test_a_proxied_line_stream_survives_leader_shutdown(nodes: Nodes) -> None:
    made = start_three(nodes)
    leader, other, _ = leader_first(list(made.values()), "t")
    until(lambda: publish(other, "t", "0").status_code < 300)
    # Make sure that the node knows the topic.
    until(lambda: stored(other))

    def lines() -> Iterator[bytes]:
        for number in range(1, 40):
            if number == 20:
                until(lambda: len(payloads(other, "t")) == 20)
                assert leader.stop() == 0
            yield b'{"payload":"%d"}\n' % number

    headers = {"Content-Type": _LINES}
    response = httpx.post(
        other.url + _MESSAGES, content=lines(), headers=headers, timeout=DEADLINE_S
    )
    assert [json.loads(line)["offset"] for line in response.text.splitlines()] == [*range(1, 40)]
    assert payloads(other, "t") == [str(number) for number in range(40)]


@pytest.mark.long
@pytest.mark.no_failover
def test_a_consumer_that_reads_nothing_is_disconnected_at_any_node(nodes: Nodes) -> None:
    made = start_three(nodes)
    owner, other, _ = leader_first(list(made.values()), "work")
    subscribe(owner, "t", on_full="disconnect", max_in_flight=8, lease_s=0.5)
    for _ in range(8):
        until(lambda: publish(owner, "t", "x" * 1_000_000).status_code < 300)
    path = "/v1/subscriptions/work"
    request = f"GET {path}:pull?max_bytes=16777216 HTTP/1.1\r\nHost: n\r\nAccept: {_EVENTS}\r\n\r\n"
    with create_connection(("127.0.0.1", other.port), timeout=DEADLINE_S) as stalled:
        stalled.sendall(request.encode())
        until(lambda: ask(owner, path)["disconnected"])
        last = b""
        while data := stalled.recv(1 << 20):
            last = (last + data)[-1_000:]
            if last.endswith(b"\r\n0\r\n\r\n"):
                break
    assert b'"code":"consumer_stalled"' in last
    assert ask(owner, path)["disconnected"] == 1
