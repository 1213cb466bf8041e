"""Restate's steps, served by Hypercorn. The address has the ports of ingress, admin and service."""

import asyncio
import json
import os
import time

import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config
from workload import ADDRESS, measure

INGRESS_PORT, ADMIN_PORT, SERVICE_PORT = map(int, ADDRESS.split(","))
service = restate.Service("bench")
idle: dict[int, list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]] = {}


async def empty(number: int) -> int:
    return number


@service.handler()
async def workflow(context: restate.Context, count: int) -> float:
    began_s = time.perf_counter()
    for number in range(count):
        await context.run_typed("empty", empty, number=number)
    return time.perf_counter() - began_s


async def post(port: int, path: str, value: object) -> bytes:
    """Send a request without an HTTP library, whose CPU time would count against Restate."""
    pool, body = idle.setdefault(port, []), json.dumps(value)
    reader, writer = pool.pop() if pool else await asyncio.open_connection("127.0.0.1", port)
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    response = await reader.readexactly(int(head.partition("content-length:")[2].split()[0]))
    assert head.split()[1] in {"200", "201"}, response
    pool.append((reader, writer))
    return response


async def call(count: int) -> float:
    return float(await post(INGRESS_PORT, "/bench/workflow", count))


async def main() -> None:
    config = Config.from_mapping(
        bind=f"127.0.0.1:{SERVICE_PORT}",
        h2_max_concurrent_streams=2**31 - 1,
        keep_alive_max_requests=2**31 - 1,
    )
    serving = asyncio.create_task(serve(restate.app([service]), config))
    await asyncio.sleep(1)
    await post(ADMIN_PORT, "/deployments", {"uri": f"http://127.0.0.1:{SERVICE_PORT}"})
    await asyncio.sleep(2)
    await measure(call)
    serving.cancel()
    os._exit(0)


uvloop.run(main())
