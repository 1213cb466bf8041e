"""Calls with retries and failover over several nodes.

In: requests that may be repeated without harm. Out: an answer below 400, or the error of the last
try. Invariants: a request is tried again only after a retryable error; a node that is not reached
or not able is left for the next one at once, and waiting starts when all were tried; the deadline
of the call holds for all its tries together; once a try had no answer, no error of a later one says
that nothing was done.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from sprawl.client import bounds
from sprawl.client.address import Address, parse_all
from sprawl.client.http import Request, Response
from sprawl.client.leaders import Leaders
from sprawl.client.pool import Pool, is_hop_error
from sprawl.client.problem import error_of
from sprawl.client.retry import Retry
from sprawl.errors import Closed, SprawlError


class Caller:
    """The nodes of a client, and which of them is asked first."""

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        retry: Retry,
        answer_timeout_s: float,
        rng: random.Random,
    ) -> None:
        self.retry = retry
        self.rng: Final = rng
        self.answer_timeout_s: Final = answer_timeout_s
        self._pools = [Pool(address) for address in parse_all(urls)]
        self._leaders: Final = Leaders(self.call, lambda: self.pool.address)
        self._at = 0
        self._is_closed = False

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Every node, in the order given."""
        return tuple(pool.address for pool in self._pools)

    @property
    def pool(self) -> Pool:
        """The node that is asked first."""
        if self._is_closed:
            raise Closed("the client is closed")
        return self._pools[self._at]

    def pool_for(self, topic: str, partition: int) -> Pool:
        """The node that leads the partition, where that is known; else the one that is asked first."""
        first = self.pool
        return self._leaders.pool(topic, partition) or first

    def wait_s(self, pool: Pool, answer_timeout_s: float) -> float:
        """How long an answer of a node is waited for: of a leader that fell silent the others know soon."""
        is_given = pool in self._pools
        return answer_timeout_s if is_given else min(answer_timeout_s, bounds.LEADER_TIMEOUT_S)

    def leave(self, pool: Pool) -> None:
        """Asks another node from now on."""
        if pool is self._pools[self._at]:
            self._at = (self._at + 1) % len(self._pools)
        elif pool not in self._pools:
            pool.drop_idle()
            self._leaders.leave()

    async def call(
        self,
        request: Request,
        *,
        to: Pool | None = None,
        retry: Retry | None = None,
        answer_timeout_s: float | None = None,
    ) -> Response:
        """The answer, pipelined with others; ``to`` is asked first. Raises SprawlError."""

        async def once(pool: Pool, timeout_s: float) -> Response:
            return await pool.exchange(request, timeout_s)

        return await self._repeat(once, retry, answer_timeout_s, to)

    async def call_alone(
        self, request: Request, *, retry: Retry | None = None, answer_timeout_s: float | None = None
    ) -> Response:
        """As ``call``, for what is answered late: on a connection of its own."""

        async def once(pool: Pool, timeout_s: float) -> Response:
            return await pool.exchange_alone(request, timeout_s)

        return await self._repeat(once, retry, answer_timeout_s)

    async def _repeat(
        self,
        once: Callable[[Pool, float], Awaitable[Response]],
        retry: Retry | None,
        answer_timeout_s: float | None,
        to: Pool | None = None,
    ) -> Response:
        retry = retry or self.retry
        answer_timeout_s = answer_timeout_s or self.answer_timeout_s
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + retry.timeout_s
        tries = hops = 0
        is_unknown = False
        while True:
            try:
                pool, to = to or self.pool, None
            except Closed as error:
                # While it waited for the next try.
                error.may_be_done = is_unknown
                raise
            left_s = min(self.wait_s(pool, answer_timeout_s), deadline_s - loop.time())
            try:
                answer = await once(pool, max(0.001, left_s))
                if answer.status >= 400:
                    raise error_of(answer)
            except SprawlError as error:
                error.may_be_done = error.may_be_done or is_unknown
                is_unknown = is_unknown or error.outcome == "unknown"
                hops += 1
                if is_hop_error(error):
                    self.leave(pool)
                else:
                    hops = 0
                wait_s = 0.0
                if hops % len(self._pools) == 0:
                    tries += 1
                    wait_s = retry.wait_s(tries, error, self.rng)
                if self._is_closed or not error.retryable or tries >= retry.tries_max:
                    raise
                if loop.time() + wait_s >= deadline_s:
                    raise
                await asyncio.sleep(wait_s)
            else:
                answer.is_repeat = is_unknown
                return answer

    def close(self) -> None:
        """Closes every connection; calls in progress fail."""
        self._is_closed = True
        self._leaders.close()
        for pool in self._pools:
            pool.close()
