"""The workers that have used this node's subscriptions, and the consumer ids of their leases.

The table is in memory, and serves reports and key checks. Delivery does not depend on its entries.
"""

import zlib
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.limits import SUBSCRIPTION_WORKERS_MAX, WORKER_NAME_LENGTH_MAX, WORKERS_MAX
from sprawl.system.clock import SECOND_NS

WORKER_ID_BIT: Final = 1 << 31
"""Set in the consumer ids that are derived from a worker's name, and in no allocated id."""

RESTORED_CONSUMER: Final = 0
"""The consumer id of the leases that a partition leader has restored or inherited."""

_PRINTABLE: Final = bytes(byte if 0x20 <= byte < 0x7F else ord("?") for byte in range(256))
# Ended consumers that stay attributed to their worker, because they may still have leases.
_ENDED_CONSUMERS_KEPT: Final = 16


@dataclass(slots=True, eq=False)
class Worker:
    """A client process that consumes one subscription.

    Its batch pulls with explicit acks share the id ``consumer``. That is a hash of its name, so a
    new owner recognizes its leases. Each stream and any other pull has one of ``other_consumers``.
    """

    name: str
    consumer: int
    address: str = ""
    seen_ns: int = 0
    extended_until_ns: int = 0
    other_consumers: list[int] = field(default_factory=list)
    _last_options: tuple[PullOptions, PullOptions] | None = None

    def batch_options(self, limits: PullOptions, *, is_prefetch: bool = False) -> PullOptions:
        """Return the options of a batch pull with ``limits`` and this worker's consumer id."""
        last = self._last_options
        if last is None or last[0] is not limits or last[1].is_prefetch != is_prefetch:
            options = PullOptions(
                consumer=self.consumer,
                messages_max=limits.messages_max,
                bytes_max=limits.bytes_max,
                lease_ns=limits.lease_ns,
                is_prefetch=is_prefetch,
            )
            last = self._last_options = limits, options
        return last[1]

    def may_hold_leases(self, default_lease_ns: int, now_ns: int) -> bool:
        """Return whether a lease that began with the worker's last request would still be valid."""
        last = self._last_options
        lease_ns = default_lease_ns if last is None else last[0].lease_ns
        return max(self.seen_ns + lease_ns, self.extended_until_ns) > now_ns

    def add_consumer(self, live: LiveSubscription, consumer: int) -> None:
        """Attribute a consumer to this worker, and forget old ones in amortized constant time."""
        known, kept = self.other_consumers, _ENDED_CONSUMERS_KEPT
        if len(known) > 2 * (len(live.connections) + live.consumers_count + kept):
            connected = set(live.connected_consumers())
            known[:-kept] = [one for one in known[:-kept] if one in connected]
        known.append(consumer)


class WorkerTable:
    """Workers by subscription id and name. At a limit, the least recently seen one is evicted."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns: Final = now_ns
        self._by_subscription: Final[dict[int, OrderedDict[bytes, Worker]]] = {}
        self._subscription_ids: Final[OrderedDict[Worker, int]] = OrderedDict()

    def touch(self, live: LiveSubscription, name: bytes, address: str) -> Worker:
        """Record a request of a worker. Without a ``name``, its ``address`` identifies it."""
        key = name[:WORKER_NAME_LENGTH_MAX].translate(_PRINTABLE) or address.encode()
        workers = self._by_subscription.get(live.number)
        if workers is not None and (worker := workers.get(key)) is not None:
            workers.move_to_end(key)
            self._subscription_ids.move_to_end(worker)
        else:
            worker = self._add(live.number, key)
        worker.address, worker.seen_ns = address, self._now_ns()
        return worker

    def of(self, live: LiveSubscription) -> Collection[Worker]:
        """Return the known workers of a subscription."""
        workers = self._by_subscription.get(live.number)
        return () if workers is None else workers.values()

    def has_consumer(self, live: LiveSubscription) -> bool:
        """Return whether a consumer is connected or may be busy, without counting any leases."""
        if live.consumers_count or live.connections:
            return True
        now_ns, lease_ns = self._now_ns(), int(live.config.lease_s * SECOND_NS)
        if live.config.push is not None:
            return live.touched_ns + lease_ns > now_ns
        return any(worker.may_hold_leases(lease_ns, now_ns) for worker in self.of(live))

    def by_consumer(self, live: LiveSubscription) -> dict[int, Worker]:
        """Return the known workers of a subscription by each of their consumer ids."""
        return {
            consumer: worker
            for worker in self.of(live)
            for consumer in (worker.consumer, *worker.other_consumers)
        }

    def _add(self, number: int, key: bytes) -> Worker:
        if len(self._by_subscription.get(number, ())) >= SUBSCRIPTION_WORKERS_MAX:
            self._evict_oldest(number)
        elif len(self._subscription_ids) >= WORKERS_MAX:
            self._evict_oldest(next(iter(self._subscription_ids.values())))
        worker = Worker(key.decode(), zlib.crc32(key) | WORKER_ID_BIT)
        self._by_subscription.setdefault(number, OrderedDict())[key] = worker
        self._subscription_ids[worker] = number
        return worker

    def _evict_oldest(self, number: int) -> None:
        workers = self._by_subscription[number]
        del self._subscription_ids[workers.popitem(last=False)[1]]
        if not workers:
            del self._by_subscription[number]
