"""``python -m bench.feeds [name …]``: the CPU cost of idle pages of the manual's browser feed.

300,000 users have a topic with one message each. 10,000 pages, spread evenly over the nodes, then
follow their user's pattern as the JavaScript client does in a browser: a JWT, a ticket, a WebSocket,
and an HTTP read after every 15 s without a frame. The result is the CPU time of all nodes over 60 s,
minus that without pages. The target is under 10% of a core.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, cast

import uvloop

from bench.nodes import Node, has_spread_leaders, until
from bench.runner import Benchmark, run_benchmarks
from tests.support.security.issuer import Issuer

RULES = """\
jwt role=user fetch=users.{sub:hex}.> connections=20 request-rate=50
jwt role=backend admin
"""
ORIGIN = "https://app.example.com"
SILENCE_S = 15
SETTLE_S = 20
SAMPLE_S = 60
PIPELINE_DEPTH = 100
CONCURRENCY = 40
OPEN_ATTEMPTS = 5
TEXT, PING, PONG = 0x81, 0x89, 0x8A


def prefix_of(user: int) -> str:
    """Return the path of a user's topics, without the last token."""
    return f"/v1/topics/users.{f'auth0|{user}'.encode().hex()}"


async def call(port: int, token: str, method: str, paths: list[str], body: str = "") -> Any:
    """Pipeline one request per path, retry the 503 and 504 responses, and return the last body."""
    headers = (
        f"Host: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    )
    if paths[0].endswith(".feed/messages"):
        headers += "Sprawl-TTL: 1d\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        while True:
            requests = (f"{method} {path} HTTP/1.1\r\n{headers}\r\n{body}" for path in paths)
            writer.write("".join(requests).encode())
            failed = []
            for path in paths:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                data = await reader.readexactly(int(head.split(b"\ncontent-length:")[1].split()[0]))
                if (status := int(head.split(None, 2)[1])) in (503, 504):
                    failed.append(path)
                elif status >= 300:
                    raise SystemExit(f"bench: {method} {path} failed: {data!r}")
            if not (paths := failed):
                return json.loads(data)
            await asyncio.sleep(1)


async def notify(nodes: Sequence[Node], token: str, users: range) -> None:
    """Publish one message to each user."""

    async def publish(worker: int) -> None:
        own = users[worker::CONCURRENCY]
        for at in range(0, len(own), PIPELINE_DEPTH):
            some = own[at : at + PIPELINE_DEPTH]
            paths = [f"{prefix_of(user)}.feed/messages" for user in some]
            await call(nodes[worker % len(nodes)].port, token, "POST", paths, '{"text":"hello"}')

    await asyncio.gather(*map(publish, range(CONCURRENCY)))


class Page(asyncio.Protocol):
    """One open page. It parses frames itself, because a library needs more CPU than the nodes."""

    def __init__(self, port: int, user: int, token: str) -> None:
        self.polls_count = 0
        self.has_message = self.is_closed = False
        self._port, self._token, self._prefix = port, token, prefix_of(user)
        self._path = f"{self._prefix}.%3E/messages"
        self._buffer = self._last_frame = b""
        self._last_frame_s = 0.0
        self._is_upgraded = False
        self._opened = asyncio.Event()

    async def open(self) -> None:
        """Open the WebSocket and wait for its first cursor."""
        body = json.dumps({"topics": [f"{self._prefix.rpartition('/')[2]}.>"]})
        ticket = (await call(self._port, self._token, "POST", ["/v1/tickets"], body))["ticket"]
        await asyncio.get_running_loop().create_connection(lambda: self, "127.0.0.1", self._port)
        self._transport.write(
            f"GET {self._path}?from=latest&cursors=true&ticket={ticket} HTTP/1.1\r\n"
            f"Host: 127.0.0.1\r\nOrigin: {ORIGIN}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
        )
        await self._opened.wait()

    async def poll_if_silent(self) -> None:
        """Send the HTTP read with which the JavaScript client checks a silent socket."""
        if time.monotonic() - self._last_frame_s > SILENCE_S:
            self.polls_count, self._last_frame_s = self.polls_count + 1, time.monotonic()
            cursor = json.loads(self._last_frame)["cursor"]
            await call(self._port, self._token, "GET", [f"{self._path}?from=cursor:{cursor}"])

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, _error: Exception | None) -> None:
        self.is_closed = True
        self._opened.set()

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        if not self._is_upgraded and b"\r\n\r\n" in data:
            if not data.startswith(b"HTTP/1.1 101"):
                self._transport.abort()
                return
            self._is_upgraded, data = True, data.partition(b"\r\n\r\n")[2]
            self._send(TEXT, b'{"credit":{"messages":1000}}')
        while self._is_upgraded and len(data) >= 2:
            start, length = (2, data[1]) if data[1] < 126 else (4, int.from_bytes(data[2:4]))
            if len(data) < start + length:
                break
            kind, payload, data = data[0], data[start : start + length], data[start + length :]
            if kind == PING:
                self._send(PONG, payload)
            elif kind == TEXT and payload.startswith(b'{"cursor"'):
                self._last_frame, self._last_frame_s = payload, time.monotonic()
                self._opened.set()
            elif kind == TEXT and "id" in json.loads(payload):
                self.has_message = True
            else:
                self._transport.abort()
        self._buffer = data

    def _send(self, kind: int, payload: bytes) -> None:
        self._transport.write(bytes([kind, 0x80 | len(payload), 0, 0, 0, 0]) + payload)


async def open_pages(pages: list[Page], new_page: Callable[[int], Page]) -> None:
    """Open the pages. Like the JavaScript client, replace those that the node closes."""
    pending = list(range(len(pages)))
    for _ in range(OPEN_ATTEMPTS):
        for at in range(0, len(pending), CONCURRENCY):
            await asyncio.gather(*(pages[one].open() for one in pending[at : at + CONCURRENCY]))
        if not (pending := [at for at, page in enumerate(pages) if page.is_closed]):
            return
        for at in pending:
            pages[at] = new_page(at)
    raise SystemExit(f"bench: the nodes keep closing {len(pending)} WebSockets")


async def poll_silent_pages(pages: Sequence[Page]) -> None:
    """Check the pages every second, until cancelled."""
    while True:
        await asyncio.sleep(1)
        for page in pages:
            await page.poll_if_silent()


async def cpu_percent(nodes: Sequence[Node], duration_s: float) -> list[float]:
    """Return each node's share of a core, after letting it settle."""
    await asyncio.sleep(SETTLE_S)
    before, started_s = [node.cpu() for node in nodes], time.monotonic()
    await asyncio.sleep(duration_s)
    used = [node.cpu().since(start) for node, start in zip(nodes, before, strict=True)]
    return [100 * (one.user_s + one.system_s) / (time.monotonic() - started_s) for one in used]


async def run_pages(
    nodes: Sequence[Node], issuer: Issuer, users_count: int, pages_count: int
) -> dict[str, float]:
    """Measure the nodes with and without pages, and check that every page gets a message."""
    sign = partial(issuer.sign, exp=time.time() + 3_600)
    port, backend = nodes[0].port, sign(sub="backend", role="backend")
    async with asyncio.timeout(300):
        while len(nodes) > 1:
            cluster = await call(port, backend, "GET", ["/v1/cluster"])
            if has_spread_leaders(cluster["members"], len(nodes)):
                break
            await asyncio.sleep(1)
    await notify(nodes, backend, range(users_count))
    idle = await cpu_percent(nodes, SAMPLE_S / 2)
    users = range(0, users_count, users_count // pages_count)

    def new_page(at: int) -> Page:
        token = sign(sub=f"auth0|{users[at]}", role="user")
        return Page(nodes[at % len(nodes)].port, users[at], token)

    pages = list(map(new_page, range(len(users))))
    await open_pages(pages, new_page)
    polling = asyncio.create_task(poll_silent_pages(pages))
    loaded = await cpu_percent(nodes, SAMPLE_S)
    costs = [after - before for before, after in zip(idle, loaded, strict=True)]
    result = {
        "value": sum(costs),
        "busiest_node_percent": max(costs),
        "without_pages_percent": sum(idle),
        "http_reads": sum(page.polls_count for page in pages),
    }
    print(result, file=sys.stderr, flush=True)
    assert polling.cancel(), polling.exception()
    assert not any(page.is_closed or page.has_message for page in pages)
    await notify(nodes, backend, users)
    await asyncio.to_thread(until, lambda: all(page.has_message for page in pages), 120, 1)
    return result


def measure(
    folder: Path, nodes_count: int, users_count: int = 300_000, pages_count: int = 10_000
) -> dict[str, float]:
    """Start the nodes and take one sample."""
    issuer = Issuer()
    settings = {
        "SPRAWL_JWT_ISSUER": issuer.url,
        "SPRAWL_JWT_AUDIENCE": "sprawl",
        "SPRAWL_CORS_ORIGINS": ORIGIN,
        "SPRAWL_CONNECTIONS_PER_ADDRESS_MAX": "20000",
    }
    files = {
        "AUTH_FILE": RULES,
        "JWT_JWKS": issuer.jwks().decode(),
        "CLUSTER_SECRET_FILE": "s" * 32,
    }
    for name, text in files.items():
        (path := folder / name.lower()).touch(0o600)
        path.write_text(text)
        settings[f"SPRAWL_{name}"] = str(path)
    with ExitStack() as stack:
        nodes: list[Node] = []
        for number in range(nodes_count):
            seeds = ",".join(f"127.0.0.1:{node.cluster_port}" for node in nodes)
            nodes.append(node := Node(folder, f"n{number}", seeds))
            stack.callback(node.stop)
            node.start(**settings)
        return uvloop.run(run_pages(nodes, issuer, users_count, pages_count))


FIGURES: dict[str, Benchmark] = {
    f"feeds-{count}": (
        f"10,000 idle pages among 300,000 users on {nodes}",
        "% of a core",
        partial(measure, nodes_count=count),
    )
    for count, nodes in ((1, "one node"), (4, "four nodes"))
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.feeds", __doc__ or "", FIGURES, uses_load_generator=False))
