"""Minimal loopback nodes that have only links."""

import asyncio
import random
import socket
from collections.abc import Coroutine
from functools import partial
from typing import Any

from sprawl.cluster.links import Identity, LinkEvents, Links, PeerTrust
from sprawl.errors import SprawlError
from sprawl.rpc.channels import Channel
from sprawl.security import KeyRing
from tests.support.polling import async_until

T = 30.0
SECRET = KeyRing([b"secret"])


until = partial(async_until, timeout_s=T)


def spawn(name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a named task."""
    return asyncio.get_running_loop().create_task(work, name=name)


class Node:
    """A test node.

    ``events`` records links going up and down, and ``got`` the received messages.
    """

    def __init__(
        self,
        node_id: str,
        *,
        boot: int = 1,
        cluster: str = "c1",
        ring: KeyRing = SECRET,
        **more: Any,
    ) -> None:
        self.node_id = node_id
        self.events: list[tuple[str, str]] = []
        self.got: list[tuple[str, bytes]] = []
        self.credited: list[str] = []
        port = more.pop("port", 0)
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(("127.0.0.1", port))
        self.address: tuple[str, int] = self.socket.getsockname()
        self.links = Links(
            Identity(node_id, boot, more.pop("advertised", self.address), cluster),
            PeerTrust(
                ring,
                more.pop("certificates", None),
                more.pop("is_insecure", False),
                tls_mode=more.pop("tls_mode", "require"),
            ),
            LinkEvents(
                on_up=lambda peer: self.events.append(("up", peer.node_id)),
                on_down=lambda node_id: self.events.append(("down", node_id)),
                on_credit=self.credited.append,
                on_not_listening=lambda node_id: self.events.append(("vacant", node_id)),
                **{name: more.pop(name) for name in list(more) if name.startswith("on_")},
            ),
            spawn=spawn,
            rng=random.Random(7),
            **more,
        )
        for channel in Channel:
            self.links.on_message(channel, lambda node_id, body: self.got.append((node_id, body)))
            self.links.on_request(channel, self.answer)

    def answer(self, node_id: str, body: bytes) -> Any:
        """Echo a request. Special bodies select another way of responding."""
        if body == b"future":
            answer = asyncio.get_running_loop().create_future()
            asyncio.get_running_loop().call_soon(answer.set_result, b"later")
            return answer
        return self.slowly(body) if body.startswith(b"slow") else node_id.encode() + b":" + body

    async def slowly(self, body: bytes) -> bytes:
        """Respond after a delay, or never."""
        if body == b"slow for ever":
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        return body

    async def start(self) -> Node:
        """Start listening."""
        await self.links.start([self.socket])
        return self

    def connect(self, other: Node) -> None:
        """Keep a link to ``other``."""
        self.links.connect(other.node_id, other.address)

    async def call_address(self, other: Node, body: bytes = b"hello") -> bytes | SprawlError:
        """Send a one-shot request to ``other`` and return its response or error."""
        try:
            return await self.links.call_address(other.address, body, T)
        except SprawlError as error:
            return error
