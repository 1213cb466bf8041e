"""Distinguish a failover, which the client retries, from an outage, which Celery handles.

Celery's default publish retries end within a second, which is shorter than a failover. A failed
request therefore triggers a probe of all nodes, and is retried unless that fails too.
"""

import asyncio
import math
import time
from collections.abc import Collection
from typing import Any, Final, Protocol
from weakref import WeakSet

from sprawl.celery import _worker
from sprawl.client import forking
from sprawl.client.caller import Caller
from sprawl.client.leaders import GET_CLUSTER
from sprawl.client.pool import Pool, is_hop_error
from sprawl.client.problem import error_of
from sprawl.client.retry import Retry
from sprawl.errors import SprawlError, StorageFull

_PROBE_TIMEOUT_S: Final = 4.0
_PROBE_INTERVAL_S: Final = 0.25
_PROBE_VALID_S: Final = 5.0
# A cluster that responds but serves no consumer for this long is also down, as without a quorum.
_FAILOVER_S_MAX: Final = 30.0
_SLOW_REQUEST_S: Final = 1.25
_POLL_S: Final = 0.1


class OutageListener(Protocol):
    """Passes outages on to the application."""

    def report_outage(self, error: SprawlError) -> None: ...


class OutageDetector:
    """Tracks whether one client can reach any node. Runs on the client's event loop."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.reset_after_fork()
        forking.register(self)

    def reset_after_fork(self) -> None:
        """Forget the parent's listeners and probes."""
        self.listeners: WeakSet[OutageListener] = WeakSet()
        self._probe_task: asyncio.Task[None] | None = None
        self._unreachable_at_s = self._first_failure_s = self._last_failure_s = -math.inf

    @property
    def is_unreachable(self) -> bool:
        """Whether a recent probe failed on every node."""
        return time.monotonic() - self._unreachable_at_s < _PROBE_VALID_S

    async def check_connection(self, timeout_s: float | None) -> None:
        """Raise ``SprawlError`` unless a node accepts the credentials. Kombu does the retries."""
        timeout_s = timeout_s or _PROBE_TIMEOUT_S
        retry = Retry(tries_max=1, timeout_s=timeout_s * len(self._caller.addresses))
        await self._caller.call_alone(GET_CLUSTER, retry=retry, answer_timeout_s=timeout_s)
        self._unreachable_at_s = -math.inf

    def check_retry(self, error: SprawlError, tries: int) -> None:
        """Raise ``error`` if a request that blocks the application must not be retried."""
        if isinstance(error, StorageFull) or (
            tries and (self.is_unreachable or _worker.is_stopping())
        ):
            raise error
        if is_hop_error(error):
            self._start_probe()

    def record_failure(self, error: SprawlError) -> None:
        """Record a failed attempt to pull or settle messages."""
        if not is_hop_error(error):
            return
        now_s = time.monotonic()
        if now_s - self._last_failure_s > _FAILOVER_S_MAX:
            self._first_failure_s = now_s
        self._last_failure_s = now_s
        if now_s - self._first_failure_s > _FAILOVER_S_MAX:
            self._notify(error)
        self._start_probe()

    def record_success(self) -> None:
        """Record a successful pull."""
        self._unreachable_at_s = self._last_failure_s = -math.inf

    async def wait(self, requests: Collection[asyncio.Future[Any]], timeout_s: float) -> None:
        """Wait for requests to finish, unless no node is reachable."""
        pending, started_s = set(requests), time.monotonic()
        while pending and not self.is_unreachable:
            if (elapsed_s := time.monotonic() - started_s) >= timeout_s:
                return
            if elapsed_s > _SLOW_REQUEST_S:
                self._start_probe()
            _, pending = await asyncio.wait(pending, timeout=_POLL_S)

    def _start_probe(self) -> None:
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe())

    async def _probe(self) -> None:
        errors = await asyncio.gather(*map(_probe_node, self._caller.state.pools))
        if errors[0] is None or None in errors:
            self._unreachable_at_s = -math.inf
        else:
            self._unreachable_at_s = time.monotonic()
            self._notify(errors[0])
        await asyncio.sleep(_PROBE_INTERVAL_S)

    def _notify(self, error: SprawlError) -> None:
        for listener in list(self.listeners):
            listener.report_outage(error)


async def _probe_node(pool: Pool) -> SprawlError | None:
    """Return why a node is unreachable, or None. A load balancer reports that with a status."""
    try:
        response = await pool.exchange_alone(GET_CLUSTER, _PROBE_TIMEOUT_S)
    except SprawlError as error:
        return error
    return error_of(response) if response.status in {502, 503, 504} else None
