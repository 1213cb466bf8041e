"""When a changed DNS answer for the advertised name restarts the node."""

import asyncio
import socket

import pytest

from sprawl.node.network.address_watch import AddressWatch


@pytest.mark.parametrize(
    ("answer", "restarts"),
    [(["192.0.2.2"], 1), (["192.0.2.2", "192.0.2.1"], 0), (["2001:db8::1"], 0), (["0.0.0.0"], 0)],
    ids=["moved", "added", "only the other family", "unusable"],
)
def test_only_a_new_address_of_the_same_family_restarts_the_node(answer, restarts) -> None:
    reasons: list[str] = []

    async def getaddrinfo(*_, **__):
        return [(0, socket.SOCK_DGRAM, 0, "", (address, 0)) for address in answer]

    async def check_twice() -> None:
        asyncio.get_running_loop().getaddrinfo = getaddrinfo
        watch = AddressWatch("node.test", "192.0.2.1", reasons.append)
        await watch.check()
        await watch.check()

    asyncio.run(check_twice())
    assert len(reasons) == restarts
