"""An S3 proxy that injects faults into requests that match rules.

Each request uses its own connection (``Connection: close`` both ways) to isolate faults. The proxy
runs an event loop in its own thread, because the client under test blocks.

Example: ``proxy.add(Rule(status(503), method="PUT", count=2))``.
"""

import asyncio
import contextlib
import hashlib
import re
import socket
import struct
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Self

_HEAD_BYTES_MAX = 64 * 1024
_IF_MATCH = re.compile(rb"(?im)^(if-match: *)([^\r]*)")
_CONDITION = re.compile(rb"(?im)^if-none-match:[^\r]*\r\n")


@dataclass
class Exchange:
    """One request. ``forward`` sends it upstream and returns the response head and body.

    A fault may change ``head`` and ``body`` first.
    """

    method: str
    path: str
    head: bytes
    body: bytes
    writer: asyncio.StreamWriter
    forward: Callable[[], Awaitable[tuple[bytes, bytes]]]


Fault = Callable[[Exchange], Awaitable[None]]


@dataclass
class Rule:
    """Applies a fault to ``count`` matching requests (None for all) after skipping ``skip``."""

    fault: Fault
    method: str = ".*"
    path: str = ".*"
    count: int | None = 1
    skip: int = 0
    hits: int = field(default=0, init=False)

    def takes(self, method: str, path: str) -> bool:
        """Count the request and return True if the fault applies to it."""
        if not re.fullmatch(self.method, method) or not re.fullmatch(self.path, path):
            return False
        if self.skip:
            self.skip -= 1
            return False
        if self.count is not None and self.hits >= self.count:
            return False
        self.hits += 1
        return True


def status(code: int, s3_code: str = "", headers: str = "") -> Fault:
    """Return an error without forwarding, with an XML body if an S3 code is given."""

    async def answer(exchange: Exchange) -> None:
        document = f"<Error><Code>{s3_code}</Code><Message>m</Message></Error>" if s3_code else ""
        kind = "Content-Type: application/xml\r\n" if s3_code else ""
        exchange.writer.write(
            f"HTTP/1.1 {code} Broken\r\n{kind}{headers}Content-Length: {len(document)}\r\n"
            f"Connection: close\r\n\r\n{document}".encode()
        )

    return answer


def page(code: int, content_type: str, body: bytes) -> Fault:
    """Return a gateway's own page without forwarding."""

    async def respond(exchange: Exchange) -> None:
        exchange.writer.write(
            f"HTTP/1.1 {code} Gateway\r\nContent-Type: {content_type}\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode()
            + (b"" if exchange.method == "HEAD" else body)
        )

    return respond


async def condition_ignored(exchange: Exchange) -> None:
    """Forward the request without ``If-None-Match``, which Google Cloud Storage ignores on writes."""
    exchange.head = _CONDITION.sub(b"", exchange.head)
    exchange.writer.write(b"".join(await exchange.forward()))


async def condition_not_implemented(exchange: Exchange) -> None:
    """Return 501 for a request with ``If-None-Match``, and forward any other."""
    if _CONDITION.search(exchange.head):
        await status(501, "NotImplemented")(exchange)
    else:
        exchange.writer.write(b"".join(await exchange.forward()))


async def only_bare_etags_match(exchange: Exchange) -> None:
    """Return 412 for a quoted ``If-Match``, and enforce a bare one, as Ceph and Spaces do."""
    if (found := _IF_MATCH.search(exchange.head)) and found[2].startswith(b'"'):
        await status(412, "PreconditionFailed")(exchange)
    else:
        exchange.head = _IF_MATCH.sub(rb'\1"\2"', exchange.head)
        exchange.writer.write(b"".join(await exchange.forward()))


async def no_etag_matches(exchange: Exchange) -> None:
    """Return 412 for a request with ``If-Match``, and forward any other."""
    if _IF_MATCH.search(exchange.head):
        await status(412, "PreconditionFailed")(exchange)
    else:
        exchange.writer.write(b"".join(await exchange.forward()))


def stall(seconds: float = 3600) -> Fault:
    """Accept the request and respond late or never."""

    async def answer(exchange: Exchange) -> None:
        await asyncio.sleep(seconds)
        exchange.writer.write(b"".join(await exchange.forward()))

    return answer


def held(until: threading.Event) -> Fault:
    """Hold the request until the test releases it."""

    async def answer(exchange: Exchange) -> None:
        while not until.is_set():
            await asyncio.sleep(0.02)
        exchange.writer.write(b"".join(await exchange.forward()))

    return answer


async def hang_after_head(exchange: Exchange) -> None:
    """Send the real response headers, then hang."""
    head, _ = await exchange.forward()
    exchange.writer.write(head)
    await exchange.writer.drain()
    await asyncio.sleep(3600)


async def half_body(exchange: Exchange) -> None:
    """Close the connection cleanly halfway through the body."""
    head, body = await exchange.forward()
    exchange.writer.write(head + body[: len(body) // 2])


def reset_at(byte_count: int) -> Fault:
    """Reset after the given number of response bytes. With 0, reset before forwarding."""

    async def answer(exchange: Exchange) -> None:
        if byte_count:
            whole = b"".join(await exchange.forward())
            exchange.writer.write(whole[:byte_count])
            await exchange.writer.drain()
        raw = exchange.writer.get_extra_info("socket")
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        exchange.writer.transport.abort()

    return answer


def answer_lost() -> Fault:
    """Forward the request and drop the response."""

    async def answer(exchange: Exchange) -> None:
        await exchange.forward()
        exchange.writer.transport.abort()

    return answer


async def wrong_etag(exchange: Exchange) -> None:
    """Replace the response's ETag."""
    head, body = await exchange.forward()
    other = re.sub(rb'(?im)^(etag:\s*)"[^"]*"', rb'\1"00000000000000000000000000000000"', head)
    exchange.writer.write(other + body)


async def flipped_byte(exchange: Exchange) -> None:
    """Corrupt the first byte of the response body."""
    head, body = await exchange.forward()
    exchange.writer.write(head + bytes([body[0] ^ 1]) + body[1:])


async def swallowed(exchange: Exchange) -> None:
    """Return 200 for a PUT without forwarding it."""
    exchange.writer.write(
        b'HTTP/1.1 200 OK\r\nETag: "0"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n'
    )


async def forgotten(exchange: Exchange) -> None:
    """Like ``swallowed``, but with the correct ETag."""
    etag = hashlib.md5(exchange.body, usedforsecurity=False).hexdigest()
    exchange.writer.write(
        f'HTTP/1.1 200 OK\r\nETag: "{etag}"\r\nContent-Length: 0\r\n'
        "Connection: close\r\n\r\n".encode()
    )


class StaleAnswers:
    """Replays the first response for each path, to simulate a stale listing."""

    def __init__(self) -> None:
        self._first: dict[str, bytes] = {}

    async def __call__(self, exchange: Exchange) -> None:
        """Apply the fault."""
        if exchange.path not in self._first:
            self._first[exchange.path] = b"".join(await exchange.forward())
        exchange.writer.write(self._first[exchange.path])


class S3Proxy:
    """Context manager that listens on a free loopback port, available as ``endpoint``.

    It has its own accept loop, because an asyncio server can leak a connection that arrives during
    close (python/cpython#109564). Collecting that socket would fail an unrelated test.
    """

    name = "object store"

    def __init__(self, host: str, port: int) -> None:
        self._target = (host, port)
        self._rules: list[Rule] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="s3-proxy")
        self._tasks: set[asyncio.Task[None]] = set()
        self.endpoint = ""
        self.requests: list[tuple[str, str]] = []

    def add(self, rule: Rule) -> Rule:
        """Add a rule. Earlier rules take precedence."""
        self._rules.append(rule)
        return rule

    def remove(self, rule: Rule) -> None:
        """Remove a rule. Requests already in progress are still affected."""
        self._rules.remove(rule)

    def clear(self) -> None:
        """Remove all rules."""
        self._rules.clear()

    def __enter__(self) -> Self:
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=100)
        self._listener.setblocking(False)
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._thread.start()
        self._loop.call_soon_threadsafe(self._loop.add_reader, self._listener, self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    def _accept(self) -> None:
        accepted, _ = self._listener.accept()
        task = self._loop.create_task(self._serve(accepted))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Also covers a task that is cancelled before it starts.
        task.add_done_callback(lambda _: accepted.close())

    async def _close(self) -> None:
        self._loop.remove_reader(self._listener)
        self._listener.close()
        running = tuple(self._tasks)
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        # Transports close their sockets in the next loop iteration.
        await asyncio.sleep(0)

    async def _serve(self, accepted: socket.socket) -> None:
        accepted.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=accepted, limit=_HEAD_BYTES_MAX)
        try:
            # If one side resets its connection, close the other.
            with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
                await self._exchange(reader, writer)
                writer.close()
                await writer.wait_closed()
        finally:
            writer.transport.abort()

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        method, path, _ = head.split(b"\r\n", 1)[0].decode().split(" ", 2)
        length = re.search(rb"(?im)^content-length:\s*(\d+)", head)
        body = await reader.readexactly(int(length[1])) if length else b""
        self.requests.append((method, path))

        async def forward() -> tuple[bytes, bytes]:
            there, out = await asyncio.open_connection(*self._target, limit=_HEAD_BYTES_MAX)
            sent = re.sub(rb"(?im)^connection:[^\r]*\r\n", b"", exchange.head)
            try:
                out.write(
                    sent.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n", 1) + exchange.body
                )
                whole = await there.read()
            finally:
                out.transport.abort()
            answer, _, rest = whole.partition(b"\r\n\r\n")
            return answer + b"\r\n\r\n", rest

        exchange = Exchange(method, path, head, body, writer, forward)
        for rule in self._rules:
            if rule.takes(method, path):
                await rule.fault(exchange)
                return
        writer.write(b"".join(await forward()))
