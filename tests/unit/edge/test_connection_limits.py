"""Connection limits."""

import asyncio
from dataclasses import dataclass

from sprawl.security.connection_limits import BUSY_RESPONSE, ConnectionCaps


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


@dataclass
class Idle:
    client_address: str
    idle_s: float

    def abort(self) -> None:
        self.idle_s = -1


def test_the_longest_idle_connection_of_the_busiest_address_is_evicted() -> None:
    caps = ConnectionCaps(5, 3, evictable_s=10)
    others = [Idle("a", 90), Idle("c", 9)]
    busiest = [Idle("b", 30), Idle("b", 20), Idle("b", 10)]
    caps.idle.add_source(others + busiest)
    assert all(caps.admit(one.client_address) for one in others + busiest)
    assert caps.admit("d")
    assert [one.idle_s for one in busiest] == [-1, 20, 10]
    # This one became active after the scan.
    busiest[1].idle_s = 0
    assert [caps.admit("b"), caps.admit("b")] == [True, False]
    assert [one.idle_s for one in others + busiest] == [90, 9, -1, 0, -1]
    assert [caps.admit("d"), caps.admit("d")] == [True, False]


async def test_until_empty_returns_after_the_last_release() -> None:
    caps = ConnectionCaps()
    await caps.wait_until_empty()
    caps.admit("a")
    waiter = asyncio.create_task(caps.wait_until_empty())
    await asyncio.sleep(0)
    assert not waiter.done()
    caps.release("a")
    await waiter


def test_rejection_is_a_complete_http_response() -> None:
    head, _, body = BUSY_RESPONSE.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 503 ")
    assert b"Content-Length: %d" % len(body) in head
    assert b"Connection: close" in head
