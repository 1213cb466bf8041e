"""Requests between simulated nodes, as the product's links make them.

In: questions, frames of the channel ``forward``, word of links that end. Out: frames, answers and errors. Invariant: an answer goes
back on the connection of its question, or nowhere; who was asked goes on with it all the same.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Coroutine
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from sprawl.cluster.links import Channel
from sprawl.errors import ConnectionFailed, SprawlError, Timeout, Unavailable
from tests.sim.net import Link

if TYPE_CHECKING:
    from tests.sim.host import Host

# Kind of a frame, and the number of its request.
_HEAD: Final = struct.Struct("<BI")
_QUESTION, _ANSWER, _REFUSAL, _UNKNOWN = range(4)


class Calls:
    """Of one process; has the methods of ``Links`` that ``Leaders`` calls."""

    def __init__(
        self,
        host: "Host",
        loop: asyncio.AbstractEventLoop,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._host: Final = host
        self._loop: Final = loop
        self._spawn: Final = spawn
        self._numbers: Final = count()
        self._open: Final[dict[int, tuple[str, asyncio.Future[bytes]]]] = {}
        self._answer: Callable[[str, bytes], Awaitable[bytes]]

    def on_request(self, _: Channel, answer: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        self._answer = answer

    def call(self, peer: str, channel: Channel, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        number = next(self._numbers)
        if not self._host.send(peer, channel, _HEAD.pack(_QUESTION, number) + body):
            raise ConnectionFailed(f"there is no link to node {peer}")
        self._host.world.outcomes["questions"] += 1
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._open[number] = peer, answer
        self._loop.call_later(timeout_s, self._give_up, number)
        return answer

    def hear(self, peer: str, frame: bytes) -> None:
        """A frame has come."""
        (kind, number), body = _HEAD.unpack_from(frame), frame[_HEAD.size :]
        if kind == _QUESTION:
            self._spawn(self._reply(peer, self._host.links[peer], number, body))
        elif kind == _ANSWER:
            self._end(number, body)
        else:
            error = Unavailable if kind == _REFUSAL else Timeout
            self._end(number, error(f"said by node {peer}", code=body.decode()))

    def lose(self, peer: str) -> None:
        """The link to a node has ended."""
        for number in [number for number, (asked, _) in self._open.items() if asked == peer]:
            self._end(number, ConnectionFailed("the link has ended", code="connection_lost"))

    async def _reply(self, peer: str, link: Link, number: int, body: bytes) -> None:
        try:
            kind, body = _ANSWER, await self._answer(peer, body)
        except (Unavailable, Timeout) as error:
            kind, body = _REFUSAL if error.outcome == "none" else _UNKNOWN, error.code.encode()
        if self._host.links.get(peer) is link:
            self._host.send(peer, Channel.FORWARD, _HEAD.pack(kind, number) + body)

    def _give_up(self, number: int) -> None:
        if number in self._open:
            self._end(number, Timeout("the other node gave no answer in time"))

    def _end(self, number: int, outcome: bytes | SprawlError) -> None:
        _, answer = self._open.pop(number, ("", None))
        if answer is None or answer.done():
            return
        if isinstance(outcome, bytes):
            answer.set_result(outcome)
        else:
            answer.set_exception(outcome)
