"""Connection limits."""

import asyncio

from sprawl.edge.caps import BUSY_RESPONSE, ConnectionCaps


def test_per_address_limit() -> None:
    caps = ConnectionCaps(10, 2)
    assert [caps.admit("a") for _ in range(3)] == [True, True, False]
    assert caps.admit("b")
    caps.release("a")
    assert caps.admit("a")
    assert caps.count == 3


def test_total_limit() -> None:
    caps = ConnectionCaps(2, 2)
    assert [caps.admit(name) for name in "abc"] == [True, True, False]


async def test_until_empty_returns_after_the_last_release() -> None:
    caps = ConnectionCaps()
    await caps.until_empty()
    caps.admit("a")
    waiter = asyncio.create_task(caps.until_empty())
    await asyncio.sleep(0)
    assert not waiter.done()
    caps.release("a")
    await waiter


def test_rejection_is_a_complete_http_response() -> None:
    head, _, body = BUSY_RESPONSE.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 503 ")
    assert b"Content-Length: %d" % len(body) in head
    assert b"Connection: close" in head
