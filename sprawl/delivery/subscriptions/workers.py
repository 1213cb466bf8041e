"""The workers that have used this node's subscriptions, and the consumer ids of their leases.

The table is part of the native consumer queues, which record the plain HTTP requests themselves.
"""

from collections.abc import Callable
from typing import Final

from sprawl._native import ConsumerQueues
from sprawl.common.native_types import Worker
from sprawl.delivery.subscriptions.live import LiveSubscription

WORKER_ID_BIT: Final = 1 << 31
"""Set in the consumer ids that are derived from a worker's name, and in no allocated id."""

RESTORED_CONSUMER: Final = 0
"""The consumer id of the leases that a partition leader has restored or inherited."""

# Pruning a worker's consumers only beyond this margin takes amortized constant time.
_ENDED_CONSUMERS_MAX: Final = 32


class WorkerTable:
    """Records and reports the workers of subscriptions."""

    def __init__(self, queues: ConsumerQueues, now_ns: Callable[[], int]) -> None:
        self._queues: Final = queues
        self._now_ns: Final = now_ns

    def touch(
        self,
        live: LiveSubscription,
        name: bytes,
        address: str,
        *,
        lease_ns: int = 0,
        extension_ns: int = 0,
    ) -> int:
        """Record a request of a worker, and return the consumer id of its batch pulls.

        Without a ``name``, its ``address`` identifies it. ``lease_ns`` is the lease duration of a
        batch pull, and ``extension_ns`` that of an extension.
        """
        return self._queues.record_worker(
            live.number, name, address, self._now_ns(), lease_ns=lease_ns, extension_ns=extension_ns
        )

    def add_consumer(
        self, live: LiveSubscription, name: bytes, address: str, consumer: int
    ) -> None:
        """Record a worker's stream, or another pull that has its own ``consumer`` id."""
        self._queues.record_worker(live.number, name, address, self._now_ns(), consumer=consumer)
        count_max = 2 * (len(live.connections) + live.consumers_count) + _ENDED_CONSUMERS_MAX
        self._queues.prune_consumers(live.number, count_max, live.connected_consumers)

    def of(self, live: LiveSubscription) -> list[Worker]:
        """Return the known workers of a subscription."""
        return self._queues.workers(live.number)

    def has_consumer(self, live: LiveSubscription) -> bool:
        """Return whether a consumer is connected or may be busy, without counting any leases."""
        if live.consumers_count or live.connections:
            return True
        if live.config.push is not None:
            return live.touched_ns + live.lease_ns > self._now_ns()
        return self._queues.may_hold_leases(live.number, live.lease_ns, self._now_ns())

    def by_consumer(self, live: LiveSubscription) -> dict[int, Worker]:
        """Return the known workers of a subscription by each of their consumer ids."""
        workers = {worker.consumer: worker for worker in self.of(live)}
        others = self._queues.other_consumers(live.number)
        return workers | {consumer: workers[own] for consumer, own in others}
