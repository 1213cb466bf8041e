"""A node with default settings rejects what does not fit in its container, and is not killed."""

import asyncio
import json
from collections import Counter
from contextlib import closing
from dataclasses import replace
from itertools import count, islice

import pytest

from bench.peers.process import Server
from bench.peers.systems import sprawl_binary, sprawl_disk
from bench.sustained.memory_limit import memory_group
from sprawl.limits import MIB
from tests.support.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.needs("memory-limit"), pytest.mark.timeout(900)]

CONNECTIONS = 32
PAYLOAD = bytes(range(256)) * 4_000


async def send(port, requests):
    """Pipeline ``(request line, headers, body)`` on one connection, and return each status and body."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        for line, headers, body in requests:
            writer.write(
                f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode()
                + body
            )
        responses = []
        for _ in requests:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = int(head.split(b"\ncontent-length:")[1].split()[0])
            responses.append((int(head.split(None, 2)[1]), await reader.readexactly(length)))
        return responses


def feed_topics():
    for user in count():
        yield f"POST /v1/topics/users.{user:060x}.feed/messages", "Sprawl-TTL: 1d\r\n", b"hello"


def wide_topics():
    for number in count():
        yield (
            f"PUT /v1/topics/wide.{number}",
            "Content-Type: application/json\r\n",
            b'{"partitions":1024}',
        )


async def create_until_rejected(port, requests):
    while True:
        for status, body in await send(port, list(islice(requests, 500))):
            if status == 429 and "topicsMax" in json.loads(body)["detail"]:
                return
            assert status in (201, 429, 503, 504), body


async def publish(port, messages_count):
    """Publish large messages on many connections, and return how many were stored."""
    statuses = Counter()

    async def produce():
        while statuses[201] < messages_count:
            responses = await send(port, [("POST /v1/topics/bulk/messages", "", PAYLOAD)] * 4)
            statuses.update(status for status, _ in responses)
            assert statuses.keys() <= {201, 429, 503, 504}, responses

    await asyncio.gather(*(produce() for _ in range(CONNECTIONS)))
    return statuses[201]


async def read(port, offsets):
    path = "/v1/topics/bulk/messages?partition=0&limit=1&from=offset:"
    for ((status, body),) in await asyncio.gather(
        *(send(port, [(f"GET {path}{at}", "", b"")]) for at in offsets)
    ):
        assert (status, len(body) > len(PAYLOAD)) == (200, True), body[:300]


@pytest.mark.parametrize(
    ("limit_mib", "topics"), [(256, feed_topics), (256, wide_topics), (512, feed_topics)]
)
async def test_a_node_at_its_topic_limit_survives_heavy_load_and_a_restart(
    tmp_path, limit_mib, topics
):
    port = free_port()
    launch = sprawl_disk(sprawl_binary(), tmp_path, port)
    with memory_group() as group:
        group.limit(limit_mib * MIB)
        launch = replace(
            launch, command=[*group.wrapper, *launch.command, "-defaultRetentionAge=7d"]
        )
        with Server(launch, tmp_path, 0, 1) as server:
            await send(port, [("POST /v1/topics/bulk/messages", "", PAYLOAD)])
            await create_until_rejected(port, topics())
            stored_count = await publish(port, 2 * limit_mib)
            await read(port, range(0, stored_count, stored_count // CONNECTIONS))
            assert server.process.poll() is None
            server.kill()
        with Server(launch, tmp_path, 0, 1):
            await read(port, [0, stored_count])
        assert group.kills_count() == 0
