"""Send requests with retries and failover.

Only retryable errors are retried. An unreachable or unavailable node is skipped at once, and
backoff starts after every node has been tried. One deadline covers all attempts. If any attempt has
an unknown outcome, so does the final error. A purge, a seek or an undelete is not retried then.

A resent publish states its age in ``Prefer: resend=SECONDS``, in case the topic's deduplication
window is shorter.
"""

import asyncio
import copy
import math
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Final

import msgspec

from sprawl.client import bounds, forking
from sprawl.client._health import HealthMonitor
from sprawl.client._logging import get_logger
from sprawl.client._stale_connection import StaleConnection
from sprawl.client.address import Address, parse_all
from sprawl.client.credentials import Credentials
from sprawl.client.http import Request, Response
from sprawl.client.leaders import Leaders
from sprawl.client.loop_state import LoopState
from sprawl.client.node_warnings import NodeWarnings
from sprawl.client.pool import Pool, is_hop_error
from sprawl.client.problem import error_of
from sprawl.client.retry import Retry
from sprawl.client.seeks import Seeks
from sprawl.client.validation import encode_json
from sprawl.errors import BadAnswer, Closed, NotFound, SprawlError
from sprawl.util.decoding import prepared

_log: Final = get_logger(__name__)

_REPEATABLE: Final = Request("GET", "")

CONFIRMATION: Final[ContextVar[str | None]] = ContextVar("confirmation", default=None)
"""Set by ``sprawlctl`` around a call that makes one change, to hold it to the confirmed preview."""


class Caller:
    """Chooses a node for each request and retries failures."""

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        retry: Retry,
        answer_timeout_s: float,
        rng: random.Random,
        credentials: Credentials | None = None,
    ) -> None:
        self.retry = retry
        self.rng: Final = rng
        self.answer_timeout_s: Final = answer_timeout_s
        self.addresses: Final[tuple[Address, ...]] = parse_all(urls, credentials)
        self.seeks: Final = Seeks()
        self.is_closing = False
        self.is_closed = False
        self._states: dict[asyncio.AbstractEventLoop, LoopState] = {}
        self.preferred_index = 0
        self._warnings = NodeWarnings()
        forking.register(self)

    def clone(self, retry: Retry) -> Caller:
        """Return an open caller for the same nodes, with its own connections."""
        clone = copy.copy(self)
        clone.reset_after_fork()
        clone.retry, clone.is_closing, clone.is_closed = retry, False, False
        return clone

    def reset_after_fork(self) -> None:
        """Forget the parent's connections and idempotency keys."""
        self._states = {}

    @property
    def state(self) -> LoopState:
        """The state for the running loop, created on first use."""
        if self.is_closed:
            raise Closed("the client is closed")
        loop = asyncio.get_running_loop()
        state = self._states.get(loop)
        if state is None:
            for other in list(self._states):
                if other.is_closed():
                    self._states.pop(other, None)
            pools = [Pool(address) for address in self.addresses]
            health = HealthMonitor(pools, self._prefer, may_resend=self.retry.tries_max > 1)
            state = self._states[loop] = LoopState(
                pools,
                Leaders(self.call, lambda: self.pool.address, health.watch),
                on_closed=lambda: self._states.pop(loop, None),
                health=health,
            )
        return state

    def _prefer(self, index: int) -> None:
        self.preferred_index = index

    @property
    def pool(self) -> Pool:
        """The pool of the preferred node."""
        return self.state.pools[self.preferred_index]

    def pool_for(self, topic: str, partition: int) -> Pool:
        """Return the pool of the partition's leader if known, otherwise the preferred node's."""
        state = self.state
        return state.leaders.pool(topic, partition) or state.pools[self.preferred_index]

    def wait_s(self, pool: Pool, answer_timeout_s: float) -> float:
        """Return the response timeout, capped for a node that was discovered, not configured."""
        if pool.is_discovered:
            return min(answer_timeout_s, bounds.LEADER_TIMEOUT_S)
        return answer_timeout_s

    def leave(self, pool: Pool) -> None:
        """Fail over from ``pool`` to another node."""
        if self.is_closed:
            return
        if pool is self.pool:
            self.preferred_index = (self.preferred_index + 1) % len(self.addresses)
        elif pool.is_discovered:
            pool.drop_idle()
            self.state.leaders.leave()

    def can_retry(self, error: SprawlError, tls_failed: set[Address]) -> bool:
        """Return whether to try again. A TLS failure is final once every node has had one."""
        if error.code == "tls_failed":
            return not tls_failed.issuperset(self.addresses)
        return self.is_transient(error)

    def is_transient(self, error: SprawlError) -> bool:
        """Return whether a retry may succeed, if necessary with a renewed token."""
        is_renewable = self.addresses[0].token_source is not None
        return error.retryable or (is_renewable and error.code == "unauthenticated")

    async def call(
        self,
        request: Request,
        *,
        to: Pool | None = None,
        retry: Retry | None = None,
        answer_timeout_s: float | None = None,
    ) -> Response:
        """Send a pipelined request, trying ``to`` first. Raise ``SprawlError`` on failure."""
        return await self._call_with_retries(_exchange, request, retry, answer_timeout_s, to)

    async def call_alone(
        self, request: Request, *, retry: Retry | None = None, answer_timeout_s: float | None = None
    ) -> Response:
        """Send a request that may be slow, such as a long poll, on a dedicated connection."""
        return await self._call_with_retries(_exchange_alone, request, retry, answer_timeout_s)

    async def long_poll(
        self, request: Request, wait_s: float, without_wait: Callable[[], Request], retry: Retry
    ) -> Response:
        """Send a request that the node may hold for ``wait_s``. Retries send ``without_wait()``.

        The time limit of ``retry`` starts at the first failure. A retry that waited could exceed it
        on a healthy node.
        """
        retry = replace(retry, timeout_s=retry.timeout_s + wait_s)
        return await self._call_with_retries(
            _exchange_alone, request, retry, wait_s + self.answer_timeout_s, resend=without_wait
        )

    async def stream(
        self,
        build: Callable[[], Request],
        wait_s: float,
        retry: Retry,
        on_error: Callable[[SprawlError], None],
    ) -> None:
        """Send a request whose ``on_chunk`` gets the response.

        Each attempt calls ``build`` for the request, and ``on_error`` if it fails.
        """

        async def once(pool: Pool, _: Request, timeout_s: float, held_s: float) -> Response:
            try:
                response = await pool.exchange_alone(build(), timeout_s, held_s)
            except SprawlError as error:
                on_error(error)
                raise
            if response.status >= 400:
                on_error(error_of(response))
            return response

        await self._call_with_retries(once, _REPEATABLE, retry, wait_s + self.answer_timeout_s)

    async def call_json[T](
        self, method: str, target: str, body: object, model: type[T], *, idempotency_key: str = ""
    ) -> T:
        """Send ``body`` as JSON unless it is None, and decode the response as ``model``."""
        headers = [] if body is None else [("Content-Type", "application/json")]
        if idempotency_key:
            headers.append(("Idempotency-Key", idempotency_key))
        content = b"" if body is None else encode_json(body)
        has_key = bool(idempotency_key)
        request = Request(
            method, target, tuple(headers), content, is_idempotent=has_key, is_publish=has_key
        )
        response = await self.call_alone(request)
        try:
            return msgspec.json.decode(response.body, type=prepared(model))
        except msgspec.DecodeError as error:
            raise BadAnswer(f"response from {target} is not valid JSON: {error}") from error

    async def delete(self, target: str) -> None:
        """Send a ``DELETE`` request, which succeeds if one of its attempts may have."""
        try:
            await self.call_alone(Request("DELETE", target))
        except NotFound as error:
            if error.outcome == "none":
                raise

    async def continue_call(
        self, request: Request, pool: Pool, result: Response | SprawlError, elapsed_s: float
    ) -> Response:
        """Continue like ``call`` after a first attempt at ``pool`` that another thread has made."""
        results = [result]

        async def once(pool: Pool, sent: Request, timeout_s: float, wait_s: float) -> Response:
            if not results:
                return await pool.exchange(sent, timeout_s, wait_s)
            if isinstance(first := results.pop(), SprawlError):
                raise first
            return first

        retry = replace(self.retry, timeout_s=self.retry.timeout_s - elapsed_s)
        return await self._call_with_retries(once, request, retry, None, pool, elapsed_s)

    def report_warnings(self, response: Response) -> None:
        """Log the warnings in a successful response."""
        if "sprawl-warning" in response.headers:
            self._warnings.report(response.headers["sprawl-warning"])

    async def _call_with_retries(
        self,
        once: Callable[[Pool, Request, float, float], Awaitable[Response]],
        request: Request,
        retry: Retry | None,
        answer_timeout_s: float | None,
        to: Pool | None = None,
        elapsed_s: float = 0,
        *,
        resend: Callable[[], Request] | None = None,
    ) -> Response:
        if (confirmation := CONFIRMATION.get()) and request.method != "GET":
            separator = "&" if "?" in request.target else "?"
            request = replace(request, target=f"{request.target}{separator}confirm={confirmation}")
        retry = retry or self.retry
        answer_timeout_s = answer_timeout_s or self.answer_timeout_s
        # A long poll adds its wait to the usual timeout.
        held_s = max(0.0, answer_timeout_s - self.answer_timeout_s)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        deadline_s = began_s + retry.timeout_s
        tries = failovers = 0
        is_unknown = False
        tls_failed: set[Address] = set()
        while True:
            try:
                pool, to = to or self.pool, None
            except Closed as error:
                # The client was closed during the backoff.
                error.may_be_done = is_unknown
                raise
            sent = request.as_resend(elapsed_s + loop.time() - began_s) if is_unknown else request
            left_s = min(self.wait_s(pool, answer_timeout_s), deadline_s - loop.time())
            try:
                response = await once(pool, sent, max(0.001, left_s), held_s)
                if response.status >= 400:
                    raise error_of(response)
            except SprawlError as error:
                error.may_be_done = error.may_be_done or is_unknown
                is_unknown = is_unknown or error.outcome == "unknown"
                if resend is not None:
                    deadline_s = min(deadline_s, loop.time() + retry.timeout_s - held_s)
                    request, resend = resend(), None
                    answer_timeout_s, held_s = self.answer_timeout_s, 0
                if isinstance(error, StaleConnection) and loop.time() < deadline_s:
                    held_s = math.inf  # The request may only be slow, so it is resent once.
                    continue  # The node is healthy, so this needs no failover and no backoff.
                failovers += 1
                if is_hop_error(error):
                    self.leave(pool)
                else:
                    failovers = 0
                wait_s = 0.0
                if failovers % len(self.addresses) == 0:
                    tries += 1
                    wait_s = retry.wait_s(tries, error, self.rng, deadline_s - loop.time())
                if error.code == "tls_failed":
                    tls_failed.add(pool.address)
                gives_up = (
                    self.is_closed
                    or not self.can_retry(error, tls_failed)
                    or (is_unknown and not request.is_repeatable)
                    or tries >= retry.tries_max
                    or loop.time() + wait_s >= deadline_s
                )
                if error.code == "connection_failed" and not pool.is_discovered:
                    _log_unreachable(error, retry, is_backoff=wait_s > 0, gives_up=gives_up)
                if gives_up:
                    raise
                if retry.on_retry is not None:
                    retry.on_retry(error, tries)
                await asyncio.sleep(wait_s)
            else:
                response.is_repeat = is_unknown
                self.report_warnings(response)
                return response

    def close(self) -> None:
        """Close every connection on its own loop. Calls in progress fail."""
        self.is_closed = True
        for loop, state in self._states.copy().items():
            with suppress(RuntimeError):  # The loop is already closed.
                loop.call_soon_threadsafe(state.close)

    async def aclose(self) -> None:
        """Finish pending work on the running loop, then close every connection."""
        if self.is_closed:
            return
        self.is_closing = True
        state = self.state
        try:
            await state.release_resources()
        finally:
            state.close()
            self.close()
        await asyncio.sleep(0)  # Transports close on the next loop iteration.


def _exchange(pool: Pool, request: Request, timeout_s: float, wait_s: float) -> Awaitable[Response]:
    return pool.exchange(request, timeout_s, wait_s)


def _exchange_alone(
    pool: Pool, request: Request, timeout_s: float, wait_s: float
) -> Awaitable[Response]:
    return pool.exchange_alone(request, timeout_s, wait_s)


def _log_unreachable(error: SprawlError, retry: Retry, *, is_backoff: bool, gives_up: bool) -> None:
    """Log that no node accepted a connection, unless ``on_retry`` reports it. sprawlctl prints this."""
    if gives_up or (is_backoff and retry.on_retry is None):
        _log.debug("%s", error.detail, extra={"will_retry": not gives_up})
