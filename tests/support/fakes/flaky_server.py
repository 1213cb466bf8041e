"""A fake node with scripted faults for client tests.

It serves HTTP/1.1 over asyncio streams, stores topics in lists, tracks producer sequences and
idempotency keys, and decodes batches with the real codec.
"""

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from sprawl.client.backend import cursor_decode, cursor_encode, decode_batches, encode_batch
from tests.support.fakes.flaky_queue import FlakyQueue

TOPIC_ID = 7
TOPIC_ID_TEXT = "aaaaaaaaaaaao"
NOW = "2026-01-01T00:00:00Z"
BATCH = "application/x-sprawl-batch"
QUEUE = "/v1/subscriptions/q"


@dataclass
class Request:
    """A received request."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes
    connection: int


@dataclass
class Response:
    """A response. ``after`` names a fault to inject instead of sending it."""

    status: int = 200
    body: bytes = b"{}"
    headers: dict[str, str] = field(default_factory=dict)


def problem(status: int, code: str, **members: object) -> Response:
    """Build a problem response in the node's format."""
    body = {"status": status, "code": code, "detail": f"told to answer {code}", **members}
    return Response(status, json.dumps(body).encode(), {"Content-Type": "application/problem+json"})


class FlakyServer:
    """A fake node whose ``script`` lists the faults for upcoming publishes and reads.

    An entry is a response to send without processing the request, ``"drop"`` (close before
    processing), ``"drop-after"`` (process, then close), ``"mute"`` (process without responding),
    ``"hang"`` (never process or respond), or ``None`` (no fault).
    """

    def __init__(self) -> None:
        self.partitions: dict[str, int] = {}
        self.logs: dict[tuple[str, int], list[tuple[bytes | None, bytes]]] = {}
        self.asked: list[Request] = []
        self.script: deque[Response | str | None] = deque()
        self.queue = FlakyQueue(TOPIC_ID_TEXT)
        self.start_offset = 0
        # Lost ranges as (partition, start offset, exclusive end offset, reason), reported by the
        # pages that cross them. Offsets must be even because each batch holds two records.
        self.gaps: list[tuple[int, int, int, str]] = []
        self.connections_count = 0
        self.url = ""
        self._next: dict[int, int] = {}
        self._placed: dict[tuple[int, int], tuple[int, int]] = {}
        self._keys: dict[str, tuple[int, int]] = {}
        self._more = asyncio.Event()
        self._writers: set[asyncio.StreamWriter] = set()

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[FlakyServer]:
        """Listen on an ephemeral port for the duration of the block."""
        server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()[:2]
        self.url = f"http://{host}:{port}"
        try:
            yield self
        finally:
            server.close()
            for writer in list(self._writers):
                writer.transport.abort()
            await server.wait_closed()

    def values(self, topic: str, partition: int = 0) -> list[bytes]:
        """Return the stored values."""
        return [value for _, value in self.logs.get((topic, partition), [])]

    def append(self, topic: str, *values: bytes, partition: int = 0) -> None:
        """Store values as if they had been published."""
        self.logs.setdefault((topic, partition), []).extend((None, value) for value in values)
        self._more.set()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections_count += 1
        number = self.connections_count
        self._writers.add(writer)
        try:
            while await self._serve_request(reader, writer, number):
                pass
        except ConnectionError, asyncio.IncompleteReadError:
            pass  # the client disconnected
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _serve_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int
    ) -> bool:
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        method, target, _ = head[0].split(" ")
        headers = {n.lower(): v.strip() for n, _, v in (line.partition(":") for line in head[1:])}
        body = await reader.readexactly(int(headers.get("content-length", "0")))
        parts = urlsplit(target)
        query = {name: values[-1] for name, values in parse_qs(parts.query).items()}
        request = Request(method, unquote(parts.path), query, headers, body, number)
        self.asked.append(request)
        script = self._script_of(request.path)
        fault = script.popleft() if script else None
        if fault == "drop":
            writer.transport.abort()
            return False
        if fault == "hang":
            await reader.read()
            return False
        if isinstance(fault, Response):
            response = fault
        elif request.path.startswith(QUEUE):
            members = json.loads(body) if body else {}
            verb = request.path.removeprefix(QUEUE).removeprefix(":")
            found = await self.queue.work(method, verb, members, reader.at_eof)
            is_found = found is not None
            response = (
                Response(body=_json(found)) if is_found else problem(404, "subscription_not_found")
            )
        else:
            response = await self._work(request)
        if fault == "drop-after":
            writer.transport.abort()
            return False
        if fault == "mute":
            return True
        lines = [f"HTTP/1.1 {response.status} Told", f"Content-Length: {len(response.body)}"]
        lines += [f"{name}: {value}" for name, value in response.headers.items()]
        writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + response.body)
        await writer.drain()
        return True

    def _script_of(self, path: str) -> deque[Any]:
        if path.startswith(QUEUE):
            return self.queue.script[path.removeprefix(QUEUE).removeprefix(":")]
        return self.script if path.endswith(("messages", "/publish")) else deque()

    async def _work(self, request: Request) -> Response:
        if request.path == "/publish":
            return self._store_alias(json.loads(request.body))
        _, _, _, topic, *rest = [*request.path.split("/"), ""]
        if request.path.startswith("/v1/topics/") and rest[:1] == ["messages"]:
            return await (
                self._read(request, topic) if request.method == "GET" else self._store(request)
            )
        if topic in self.partitions:
            return Response(body=_json(_details(topic, self.partitions[topic])))
        return problem(404, "topic_not_found")

    async def _store(self, request: Request) -> Response:
        topic = request.path.split("/")[3]
        partition = int(
            request.query.get("partition", request.headers.get("sprawl-partition", "0"))
        )
        log = self.logs.setdefault((topic, partition), [])
        if request.headers.get("content-type") == BATCH:
            return self._store_batch(request, log, partition)
        key = request.headers.get("idempotency-key", "")
        duplicate = key in self._keys
        if not duplicate:
            self._keys[key] = (partition, len(log))
            log.append((request.headers.get("sprawl-key", "").encode() or None, request.body))
        partition, offset = self._keys[key]
        self._more.set()
        body = {"id": f"{TOPIC_ID_TEXT}-{partition}-{offset}", "topic": topic} | _tail(partition)
        return Response(
            201, _json(body | {"offset": offset}), {"Sprawl-Duplicate": "true"} if duplicate else {}
        )

    def _store_alias(self, body: dict[str, Any]) -> Response:
        """Handle the legacy ``POST /publish`` route."""
        if body["id"] not in self._keys:
            log = self.logs.setdefault((body["topic"], 0), [])
            self._keys[body["id"]] = (0, len(log))
            log.append((None, body["payload"].encode()))
        return Response(body=_json({"id": body["id"], "status": "published"}))

    def _store_batch(
        self, request: Request, log: list[tuple[bytes | None, bytes]], partition: int
    ) -> Response:
        records = decode_batches(request.body)
        producer = int.from_bytes(request.body[43:53], "big", signed=True)  # id and epoch
        sequence = int.from_bytes(request.body[53:57], "big", signed=True)
        expected = self._next.get(producer, sequence)
        base, duplicate = len(log), False
        key = records[0][6]
        if key in self._keys:
            base, duplicate = self._keys[key][1], True
        elif producer >= 0 and sequence != expected:
            if (producer, sequence) not in self._placed:
                code = "sequence_gap" if sequence > expected else "sequence_too_old"
                return problem(409, code, retryable=False)
            base, duplicate = self._placed[producer, sequence][0], True
        else:
            if key is not None:
                self._keys[key] = (partition, base)
            self._next[producer] = sequence + len(records)
            self._placed[producer, sequence] = (base, len(records))
            log.extend((record[2], record[3] or b"") for record in records)
            self._more.set()
        result = _tail(partition) | {"base_offset": base, "count": len(records)}
        result["id"] = f"{TOPIC_ID_TEXT}-{partition}-{base}"
        return Response(body=_json({"results": [result | {"duplicate": duplicate}]}))

    async def _read(self, request: Request, topic: str) -> Response:
        if topic not in self.partitions:
            return problem(404, "topic_not_found")
        wanted = request.query.get("partition")
        numbers = range(self.partitions[topic]) if wanted is None else [int(wanted)]
        logs = {n: self.logs.setdefault((topic, n), []) for n in numbers}
        starts = self._starts(request.query["from"], logs)
        if min(starts.values()) < self.start_offset:
            cursor = _cursor({n: max(start, self.start_offset) for n, start in starts.items()})
            return problem(410, "offset_expired", cursor=cursor)
        deadline = float(request.query.get("wait", "0"))
        while deadline and all(starts[n] >= len(log) for n, log in logs.items()):
            self._more.clear()
            await self._more.wait()
        left = int(request.query["limit"])
        if request.headers["accept"] == BATCH:
            return _batches(logs, starts, left, self.gaps)
        return _messages(logs, starts, left, self.gaps)

    def _starts(self, from_: str, logs: dict[int, list[Any]]) -> dict[int, int]:
        if from_.startswith("cursor:"):
            return {entry[1]: entry[3] for entry in cursor_decode(from_[7:])}
        if from_.startswith("offset:"):
            return dict.fromkeys(logs, int(from_[7:]))
        if from_ == "latest":
            return {n: len(log) for n, log in logs.items()}
        return dict.fromkeys(logs, self.start_offset)


def _json(value: object) -> bytes:
    return json.dumps(value).encode()


def _tail(partition: int) -> dict[str, Any]:
    durability = {"asked": "disk", "reached": "disk", "replicas": 1, "fsynced": 1}
    return {"partition": partition, "timestamp": NOW, "durability": durability}


def _details(topic: str, count: int) -> dict[str, Any]:
    partitions = [
        {"partition": n, "leader": "n1", "low_offset": 0, "high_offset": 0} for n in range(count)
    ]
    return {"name": topic, "topic_id": TOPIC_ID_TEXT, "config": {}, "partitions": partitions}


def _cursor(nexts: dict[int, int]) -> str:
    return cursor_encode([(TOPIC_ID, n, 0, next_) for n, next_ in nexts.items()])


def _is_lost(gaps: list[tuple[int, int, int, str]], number: int, offset: int) -> bool:
    return any(n == number and first <= offset < end for n, first, end, _ in gaps)


def _passed(
    gaps: list[tuple[int, int, int, str]], begun: dict[int, int], reached: dict[int, int]
) -> list[tuple[int, int, int, str]]:
    """Return the gaps, or their remainders, between the start and end of a page."""
    return [
        (n, max(first, begun[n]), end, why)
        for n, first, end, why in gaps
        if n in begun and begun[n] < end and first < reached[n]
    ]


def _batches(
    logs: dict[int, list[tuple[bytes | None, bytes]]],
    starts: dict[int, int],
    left: int,
    gaps: list[tuple[int, int, int, str]],
) -> Response:
    """Encode whole batches of two records, as the log would store them."""
    ((number, log),) = logs.items()
    begun = dict(starts)
    at = starts[number] // 2 * 2 if starts[number] < len(log) else len(log)
    end = min(len(log), starts[number] + left)
    body = b""
    while at < end:
        if _is_lost(gaps, number, at):
            at += 2
            continue
        records = [(key, value, None, 1000) for key, value in log[at : at + 2]]
        batch = bytearray(encode_batch(records))
        batch[0:8] = at.to_bytes(8, "big")  # the base offset lies outside the checksum
        body += batch
        at += len(records)
    reached = max(at, starts[number])
    headers = {
        "Sprawl-Cursor": _cursor({number: reached}),
        "Sprawl-Up-To-Date": "true" if reached >= len(log) else "false",
    }
    if passed := _passed(gaps, begun, {number: reached}):
        headers["Sprawl-Gap"] = ", ".join(f"{n};{first}-{to};{why}" for n, first, to, why in passed)
    return Response(body=body, headers=headers)


def _messages(
    logs: dict[int, list[tuple[bytes | None, bytes]]],
    starts: dict[int, int],
    left: int,
    gaps: list[tuple[int, int, int, str]],
) -> Response:
    found: list[dict[str, Any]] = []
    begun = dict(starts)
    for number, log in logs.items():
        while starts[number] < len(log) and len(found) < left:
            offset = starts[number]
            starts[number] += 1
            if _is_lost(gaps, number, offset):
                continue
            found.append(
                {
                    "id": f"{TOPIC_ID_TEXT}-{number}-{offset}",
                    "partition": number,
                    "offset": offset,
                    "timestamp": NOW,
                    "payload": log[offset][1].decode(),
                    "attempt": 1,
                }
            )
    is_up_to_date = all(starts[n] >= len(log) for n, log in logs.items())
    body: dict[str, Any] = {"messages": found, "cursor": _cursor(starts)}
    body["up_to_date"] = is_up_to_date
    if passed := _passed(gaps, begun, starts):
        body["gaps"] = [
            dict(zip(("partition", "from", "to", "reason"), g, strict=True)) for g in passed
        ]
    return Response(body=_json(body))
