"""Publish single messages from the calling thread, which saves two thread switches for each.

Only a first attempt is made here. Retries, leader discovery and token renewal stay on the client's
event loop, which therefore also gets a new client's first publishes and then one per second.
"""

import itertools
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl.client import bounds, forking
from sprawl.client._generated_keys import new_key_prefix
from sprawl.client._stale_connection import StaleConnection, stale_error
from sprawl.client._threads import is_gevent_patched
from sprawl.client.background import BackgroundLoop
from sprawl.client.blocking_http import BlockingConnection
from sprawl.client.http import Response
from sprawl.client.leaders import GET_CLUSTER, Leaders, check_cluster_id
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.pool import Pool
from sprawl.client.publish import publish_request, receipt_of
from sprawl.client.publish_encoder import PublishEncoder
from sprawl.client.publisher import Publisher, PublishOptions
from sprawl.errors import Closed, SprawlError

_LOOP_INTERVAL_S: Final = 1.0


class BlockingPublisher:
    """Implements ``publish`` of the blocking client. It is thread-safe."""

    def __init__(self, publisher: Publisher, loop: BackgroundLoop) -> None:
        self.prepare: Final = publisher.prepare
        self._publisher = publisher
        self._caller = publisher.caller
        self._loop = loop
        self._connections: set[BlockingConnection] = set()
        self.reset_after_fork()
        forking.register(self)
        weakref.finalize(self, _close_all, self._connections)

    def reset_after_fork(self) -> None:
        """Start without connections or routes."""
        _close_all(self._connections)
        self._idle: dict[Pool, list[BlockingConnection]] = {}
        # More threads than this share the loop's pipelined connections.
        self._connection_permits = [None] * bounds.SHARED_CONNECTIONS_MAX
        self._routes: tuple[Leaders, list[Pool]] | None = None
        self._routes_until_s = 0.0
        self._loop_publishes_count = 0
        self._key_prefix = new_key_prefix()
        self._key_numbers = itertools.count()
        self._encoder = PublishEncoder()

    def new_idempotency_key(self) -> str:
        """Return a key that no other client, thread or process generates."""
        return f"{self._key_prefix}{next(self._key_numbers):x}"

    def publish(self, topic: str, message: Outgoing, options: PublishOptions) -> Receipt:
        """Publish a prepared message, with retries."""
        pool = self._choose_pool(topic, message, options.partition)
        if pool is None:
            return self._loop.call(self._publish_on_loop(topic, message, options))
        started_s = time.monotonic()
        encoded = self._encoder.encode(pool.address, topic, message, options)
        result = None if encoded is None else self._try_once(pool, encoded)
        if result is None:
            return self._loop.call(self._publish_on_loop(topic, message, options))
        if isinstance(result, Response) and result.status < 400:
            self._caller.report_warnings(result)
            return receipt_of(result, topic, message.idempotency_key)
        self._routes_until_s = 0.0
        request = publish_request(topic, message, **options._asdict())
        try:
            response = self._loop.call(
                self._caller.continue_call(request, pool, result, time.monotonic() - started_s)
            )
        except Closed as error:
            error.may_be_done = True
            raise
        return receipt_of(response, topic, message.idempotency_key)

    def close(self) -> None:
        """Close the idle connections, and fail the requests in progress."""
        self._routes = None
        for connection in self._connections.copy():
            connection.interrupt()
        self._close_idle()

    async def _publish_on_loop(
        self, topic: str, message: Outgoing, options: PublishOptions
    ) -> Receipt:
        receipt = await self._publisher.publish(topic, message, options)
        if is_gevent_patched():
            return receipt  # Patched sockets cannot be shared between threads.
        self._loop_publishes_count += 1
        if self._loop_publishes_count > bounds.LEADERS_CALLS_MIN and not self._caller.is_closed:
            state = self._caller.state
            self._routes = state.leaders, state.pools
            self._routes_until_s = time.monotonic() + _LOOP_INTERVAL_S
        return receipt

    def _choose_pool(self, topic: str, message: Outgoing, partition: int | None) -> Pool | None:
        """Return the pool whose node should get the message, or None if the loop must send it."""
        routes = self._routes
        if routes is None or time.monotonic() >= self._routes_until_s:
            return None
        leaders, pools = routes
        pool = None
        if leaders.are_known:
            if partition is None:
                if (count := self._publisher.partitions.recent(topic)) is None:
                    return None
                partition = self._publisher.choose_partition(topic, message, count)
            pool = leaders.cached_pool(topic, partition)
        pool = pool or pools[self._caller.preferred_index]
        source = pool.address.token_source
        return None if source is not None and source.is_stale else pool

    def _try_once(self, pool: Pool, encoded: bytes) -> Response | SprawlError | None:
        """Return the response or the failure, or None if too many threads are sending."""
        caller, permits = self._caller, self._connection_permits
        timeout_s = min(caller.wait_s(pool, caller.answer_timeout_s), caller.retry.timeout_s)
        try:
            permits.pop()
        except IndexError:
            return None
        connection = None
        try:
            if (connection := self._take_idle(pool)) is not None:
                check = self._reused_connection_check(pool, len(encoded), timeout_s)
            else:
                connection = self._connect(pool, timeout_s)
                check = partial(self._is_unresponsive, pool)
            response = connection.exchange(encoded, timeout_s, check)
        except BaseException as error:
            if connection is not None:
                self._discard(connection)
            if isinstance(error, StaleConnection):
                self._close_idle()
            if isinstance(error, SprawlError):
                return error
            raise
        else:
            self._idle.setdefault(pool, []).append(connection)
        finally:
            permits.append(None)
        if self._routes is None:  # The client was closed in the meantime.
            self._close_idle()
        if response.status == 401 and pool.address.token_source is not None:
            pool.address.token_source.invalidate()
        return response

    def _reused_connection_check(
        self, pool: Pool, request_bytes: int, timeout_s: float
    ) -> Callable[[float], bool]:
        """Return a check like ``_is_unresponsive`` that also raises ``StaleConnection``."""
        is_healthy = False

        async def check_connection() -> None:
            nonlocal is_healthy
            if is_healthy:
                pool.drop_stale(set())
                raise stale_error(pool.address)
            health = self._caller.state.health
            is_healthy = health is not None and await health.can_resend(pool)

        def check(left_s: float) -> bool:
            if self._is_unresponsive(pool, left_s):
                return True
            if timeout_s - left_s > request_bytes / bounds.UPLOAD_BYTES_PER_S_MIN:
                self._loop.call(check_connection(), left_s)
            return False

        return check

    def _is_unresponsive(self, pool: Pool, timeout_s: float) -> bool:
        async def check() -> bool:
            health = self._caller.state.health
            return health is not None and await health.is_unresponsive(pool)

        return self._loop.call(check(), timeout_s)

    def _take_idle(self, pool: Pool) -> BlockingConnection | None:
        while True:
            try:
                connection = self._idle[pool].pop()
            except LookupError:
                return None
            if connection.is_reusable:
                return connection
            self._discard(connection)

    def _connect(self, pool: Pool, timeout_s: float) -> BlockingConnection:
        connection = BlockingConnection(pool.address, timeout_s)
        self._connections.add(connection)
        if pool.is_discovered:
            try:
                response = connection.exchange(
                    GET_CLUSTER.encode(pool.address),
                    timeout_s,
                    partial(self._is_unresponsive, pool),
                )
                check_cluster_id(pool, response)
            except BaseException:
                self._discard(connection)
                raise
        return connection

    def _close_idle(self) -> None:
        for pool in list(self._idle):
            while (connection := self._take_idle(pool)) is not None:
                self._discard(connection)

    def _discard(self, connection: BlockingConnection) -> None:
        self._connections.discard(connection)
        connection.close()


def _close_all(connections: set[BlockingConnection]) -> None:
    while connections:
        connections.pop().close()
