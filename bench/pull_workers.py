"""Start nodes with a backlog of jobs, and drain it with workers that pull and then respond."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
import msgspec
import uvloop

from bench.nodes import NAMES, Node, is_spread, until
from bench.webhooks import TIMEOUT_S, cpu_s


class Workload(NamedTuple):
    """How a backlog is drained. ``verb`` is ``ack`` or ``term``."""

    verb: str
    pull_size: int
    workers_count: int


class Usage(NamedTuple):
    """Elapsed time, and the CPU time of all nodes."""

    elapsed_s: float
    cpu_s: float


class _Job(msgspec.Struct):
    ack_id: str


class _Pulled(msgspec.Struct):
    messages: list[_Job]


@contextmanager
def started_nodes(folder: Path, count: int) -> Iterator[tuple[list[Node], httpx.Client]]:
    """Start ``count`` nodes, and yield them with a client for the first one's API."""
    with ExitStack() as stack:
        nodes: list[Node] = []
        for name in NAMES[:count]:
            node = Node(folder, name, ",".join(f"127.0.0.1:{one.cluster_port}" for one in nodes))
            stack.callback(node.stop)
            node.start()
            nodes.append(node)
        until(lambda: count == 1 or all(is_spread(one.port, count) for one in nodes))
        url = f"http://127.0.0.1:{nodes[0].port}/v1"
        yield nodes, stack.enter_context(httpx.Client(base_url=url, timeout=TIMEOUT_S))


def drain(
    nodes: Sequence[Node], http: httpx.Client, name: str, count: int, workload: Workload
) -> Usage:
    """Subscribe to the ``count`` messages of the topic ``jobs``, and wait until all are settled.

    The workers connect to the nodes in turn, as they would through a load balancer.
    """
    path = f"subscriptions/{name}"
    http.put(path, json={"topics": ["jobs"], "from": "earliest"}).raise_for_status()
    before_s, began_s = cpu_s(nodes), time.perf_counter()
    uvloop.run(run_workers([node.port for node in nodes], f"/v1/{path}", count, workload))
    letters_count = count if workload.verb == "term" else 0
    until(lambda: http.get(path).json()["dead_letters"] == letters_count, TIMEOUT_S)
    usage = Usage(time.perf_counter() - began_s, cpu_s(nodes) - before_s)
    until(lambda: http.get(path).json()["backlog"] == 0)
    return usage


async def run_workers(ports: Sequence[int], path: str, count: int, workload: Workload) -> None:
    """Pull and settle ``count`` jobs of the subscription at ``path``."""
    unclaimed_count = count
    reason = {"reason": "the job is invalid"} if workload.verb == "term" else {}

    async def work(port: int) -> None:
        nonlocal unclaimed_count
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 22)

        async def post(verb: str, fields: object) -> bytes:
            body = msgspec.json.encode(fields)
            head = f"POST {path}:{verb} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}"
            writer.write(b"%b\r\nContent-Type: application/json\r\n\r\n%b" % (head.encode(), body))
            response = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = int(response.partition(b"content-length:")[2].partition(b"\r")[0])
            content = await reader.readexactly(length)
            if not response.startswith(b"http/1.1 200"):
                raise SystemExit(f"bench: {verb} failed: {content.decode()}")
            return content

        with closing(writer):
            # A worker claims its jobs first, so that none waits for jobs that others have taken.
            while size := min(workload.pull_size, unclaimed_count):
                unclaimed_count -= size
                pulled = await post("pull", {"max": size, "max_bytes": 1 << 22, "wait_s": 5})
                ack_ids = [job.ack_id for job in msgspec.json.decode(pulled, type=_Pulled).messages]
                unclaimed_count += size - len(ack_ids)
                if ack_ids:
                    await post(workload.verb, {"ack_ids": ack_ids, **reason})

    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(
            *(work(ports[at % len(ports)]) for at in range(workload.workers_count))
        )
