"""Start and stop webhook delivery as push subscriptions are created, changed and deleted.

Each subscription has one ``Endpoint``. Its replacement starts only after all in-flight requests
have finished. URLs are validated before a subscription is created.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from sprawl.delivery.push.connector import Connector
from sprawl.delivery.push.endpoint import Endpoint, Spawn
from sprawl.delivery.push.pool import ConnectionPool
from sprawl.delivery.state.config import PushConfig
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import RateLimited
from sprawl.limits import PUSH_SHARED_CONNECTIONS_MAX, PUSH_SUBSCRIPTIONS_MAX

_METRIC_BY_RESULT: Final = {
    "ack": "push_delivered",
    "nack": "push_failed",
    "defer": "push_deferred",
}


class PushManager:
    """Runs all push subscriptions on this node, beginning with ``start``, if ``is_enabled``."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        connector: Connector,
        *,
        spawn: Spawn,
        now_ns: Callable[[], int],
        rng: Random,
        shared_connections_max: int = PUSH_SHARED_CONNECTIONS_MAX,
        is_enabled: bool = True,
    ) -> None:
        self._is_enabled = is_enabled
        self._subscriptions = subscriptions
        self._connector = connector
        self._spawn = spawn
        self._now_ns = now_ns
        self._rng = rng
        self._pool = ConnectionPool(shared_connections_max)
        self._endpoints: dict[str, Endpoint] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._result_counts: Counter[str] = Counter()

    def start(self) -> None:
        """Start pushing for the subscriptions loaded at startup."""
        for live in self._subscriptions:
            self.sync_subscription(live.name)

    async def drain(self) -> None:
        """Wait for in-flight requests to finish. The subscriptions must already be draining."""
        for endpoint in self._endpoints.values():
            endpoint.wake()
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def check(self, name: str, push: PushConfig) -> None:
        """Validate the webhook of the subscription ``name``.

        Raises InvalidRequest if it is unusable, and RateLimited if the node already has
        ``PUSH_SUBSCRIPTIONS_MAX`` other push subscriptions.
        """
        if name not in self._endpoints and len(self._endpoints) >= PUSH_SUBSCRIPTIONS_MAX:
            raise RateLimited(
                f"{PUSH_SUBSCRIPTIONS_MAX} subscriptions are pushed; delete one first"
            )
        await self._connector.check(push)

    def sync_subscription(self, name: str) -> None:
        """Start, restart or stop pushing after a subscription was created, changed or deleted."""
        known = self._endpoints.get(name)
        if known is not None:
            known.wake()
        elif (endpoint := self._create_endpoint(name)) is not None:
            self._endpoints[name] = endpoint
            task = self._spawn("delivery.push", self._run(name, endpoint))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def end_backoff(self, name: str) -> None:
        """End the wait of a subscription's circuit breaker, if it is pushed."""
        if (endpoint := self._endpoints.get(name)) is not None:
            endpoint.end_backoff()

    def consecutive_failures(self, name: str) -> int:
        """Return the failures of a subscription's webhook since its last success."""
        endpoint = self._endpoints.get(name)
        return 0 if endpoint is None else endpoint.circuit.failures

    def circuit_status(self, name: str) -> dict[str, object] | None:
        """Return a subscription's circuit breaker status, or None if it is not pushed."""
        endpoint = self._endpoints.get(name)
        if endpoint is None:
            return None
        circuit, now_ns = endpoint.circuit, self._now_ns()
        return {
            "circuit": circuit.state(now_ns),
            "failures": circuit.failures,
            "cause": circuit.cause,
            "next_try_s": round(circuit.wait_s(now_ns), 3),
        }

    def counters(self) -> dict[str, int]:
        """Return the counts of delivered, failed and deferred pushes."""
        return {name: self._result_counts[verb] for verb, name in _METRIC_BY_RESULT.items()}

    def gauges(self) -> dict[str, int]:
        """Return the current numbers of endpoints, requests and open circuits."""
        circuits = [endpoint.circuit for endpoint in self._endpoints.values()]
        return {
            "push_endpoints": len(self._endpoints),
            "push_endpoints_throttled": sum(one.is_throttled for one in self._endpoints.values()),
            "push_requests_in_flight": self._pool.active_count,
            "push_circuits_open": sum(not circuit.is_closed for circuit in circuits),
        }

    async def _run(self, name: str, endpoint: Endpoint | None) -> None:
        try:
            while endpoint is not None:
                self._endpoints[name] = endpoint
                await endpoint.run()
                endpoint = self._create_endpoint(name)
        finally:
            del self._endpoints[name]

    def _create_endpoint(self, name: str) -> Endpoint | None:
        """Create an endpoint for the current configuration, or None if nothing should be pushed."""
        subscriptions = self._subscriptions
        push = (
            None
            if subscriptions.table.is_draining or name not in subscriptions or not self._is_enabled
            else subscriptions.table.get(name).config.push
        )
        if push is None:
            return None
        return Endpoint(
            subscriptions.table.get(name),
            subscriptions,
            self._connector,
            spawn=self._spawn,
            pool=self._pool,
            count=lambda verb: self._result_counts.update((verb,)),
            now_ns=self._now_ns,
            rng=self._rng,
        )
