"""Combine the owner's worker table with the leases that the partition leaders report."""

from typing import Literal, NamedTuple

from sprawl.common.native_types import Worker
from sprawl.delivery.rpc.states import Lease
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.workers import (
    RESTORED_CONSUMER,
    WORKER_ID_BIT,
    WorkerTable,
)
from sprawl.limits import WORKER_LISTED_S, WORKER_MESSAGES_LISTED_MAX
from sprawl.system.clock import SECOND_NS

WorkerState = Literal["busy", "idle", "absent"]
"""A ``busy`` worker holds leases, an ``idle`` one is connected, and an ``absent`` one is neither."""


class WorkerStatus(NamedTuple):
    """A worker and its oldest leases. ``worker`` is None for leases whose holder is unknown."""

    worker: Worker | None
    state: WorkerState
    leased_count: int
    leases: list[Lease]


def list_workers(
    table: WorkerTable, live: LiveSubscription, stats: SubscriptionStats
) -> list[WorkerStatus]:
    """Return a subscription's workers in name order, followed by the unattributed leases."""
    by_consumer, now_ns = table.by_consumer(live), live.now_ns()
    connected = {by_consumer.get(consumer) for consumer in live.connected_consumers()}
    counts: dict[Worker | None, int] = {}
    leases: dict[Worker | None, list[Lease]] = {}
    for consumer, one in stats.states.consumers.items():
        holder = by_consumer.get(consumer)
        counts[holder] = counts.get(holder, 0) + one.count
        leases.setdefault(holder, []).extend(one.oldest)
    has_restored = RESTORED_CONSUMER in stats.states.consumers

    def status(worker: Worker | None, state: WorkerState) -> WorkerStatus:
        oldest = sorted(leases.get(worker, ()))[:WORKER_MESSAGES_LISTED_MAX]
        return WorkerStatus(worker, state, counts.get(worker, 0), oldest)

    found = []
    for worker in sorted(table.of(live), key=lambda worker: worker.name):
        if worker in counts or (has_restored and worker.extended_until_ns > now_ns):
            found.append(status(worker, "busy"))
        elif worker in connected:
            found.append(status(worker, "idle"))
        elif now_ns - worker.seen_ns < WORKER_LISTED_S * SECOND_NS:
            found.append(status(worker, "absent"))
    return [*found, status(None, "busy")] if None in counts else found


def count_consumers(table: WorkerTable, live: LiveSubscription, stats: SubscriptionStats) -> int:
    """Count the streams, the waiting pulls, and the other workers that hold leases.

    A client's worker can have several waiting pulls, so those of a named worker count once.
    """
    connected = live.connected_consumers()
    if live.config.push is not None:
        return int(bool(connected or stats.in_flight))
    # The leases of a stream that has closed have no consumer.
    busy = {consumer for consumer in stats.states.consumers if consumer & WORKER_ID_BIT}
    if RESTORED_CONSUMER in stats.states.consumers:
        # A restart, failover or edit has dropped the consumer ids of some leases.
        now_ns = live.now_ns()
        busy |= {one.consumer for one in table.of(live) if one.extended_until_ns > now_ns}
    distinct = set(connected)
    if len(distinct) == len(connected):
        return len(distinct | busy)
    unnamed = {one.consumer for one in table.of(live) if one.name == one.address}
    return len((distinct | busy) - (distinct & unnamed)) + sum(one in unnamed for one in connected)
