"""Clients that each have one request in flight, at random intervals or as fast as they can."""

import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import NamedTuple

import uvloop

from bench.peers.measure import Invalid

TOPIC = "load"
CLIENTS = 64
MESSAGE = b"x" * 1_024
BATCH_MESSAGES = 100
BATCH = json.dumps({"messages": [{"payload": "x" * 256}] * BATCH_MESSAGES}).encode()


class DiskFullError(Invalid):
    """The node responded with 507."""


class Connection(NamedTuple):
    """An HTTP connection that is cheap enough to saturate a node with a CPU quota."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def post(self, path: str, body: bytes, content_type: str = "application/json") -> bytes:
        """Return the response body, or raise ``Invalid``."""
        head = f"POST /v1/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n"
        self.writer.write(f"{head}Content-Type: {content_type}\r\n\r\n".encode() + body)
        response = (await self.reader.readuntil(b"\r\n\r\n")).lower()
        length = int(response.partition(b"content-length:")[2].partition(b"\r")[0])
        content = await self.reader.readexactly(length)
        # A batch reports its errors per message.
        if not response.startswith(b"http/1.1 2") or b'"code":' in content:
            error = DiskFullError if b"storage_full" in content else Invalid
            raise error(f"{path} failed: {content[:500].decode()}")
        return content


async def _publish_one(connection: Connection) -> None:
    await connection.post(f"topics/{TOPIC}/messages", MESSAGE, "application/octet-stream")


async def _publish_batch(connection: Connection) -> None:
    await connection.post(f"topics/{TOPIC}/messages", BATCH, "application/vnd.sprawl.messages+json")


async def _run_job(connection: Connection) -> None:
    await _publish_one(connection)
    pulled = await connection.post(f"subscriptions/{TOPIC}:pull", b'{"max":1,"wait_s":20}')
    ack_ids = [job["ack_id"] for job in json.loads(pulled)["messages"]]
    await connection.post(f"subscriptions/{TOPIC}:ack", json.dumps({"ack_ids": ack_ids}).encode())


class Workload(NamedTuple):
    """The operation that a client repeats, and the number of messages that it publishes."""

    step: Callable[[Connection], Awaitable[None]]
    messages: int = 1


SINGLE = Workload(_publish_one)
BATCHES = Workload(_publish_batch, BATCH_MESSAGES)
JOBS = Workload(_run_job)


def run_load(port: int, workload: Workload, seconds: float, per_s: float = 0) -> float:
    """Offer ``per_s`` messages a second, or as many as possible. Return the achieved rate."""
    began_s, count = time.monotonic(), 0

    async def client() -> None:
        nonlocal count
        connection = Connection(*await asyncio.open_connection("127.0.0.1", port))
        due_s = began_s
        with closing(connection.writer):
            while True:
                due_s += random.expovariate(per_s / workload.messages / CLIENTS) if per_s else 0
                now_s = time.monotonic()
                if max(due_s, now_s) >= began_s + seconds:
                    return
                if due_s > now_s:
                    await asyncio.sleep(due_s - now_s)
                await workload.step(connection)
                count += workload.messages

    async def clients() -> None:
        await asyncio.gather(*(client() for _ in range(CLIENTS)))

    uvloop.run(clients())
    return count / (time.monotonic() - began_s)
