"""Pass a worker's heartbeat to the leaders of its leases' partitions.

A heartbeat waits for no write, and the worker repeats it every second. It is therefore not retried here,
and a leader that does not respond delays the results of the others only briefly.

Heartbeats are separate from lease extensions, which wait for a commit and are due only four times
per lease. Workers poll for cancellations, so the node keeps no state about them, and a failover has
nothing to restore.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import starmap
from typing import Final

from sprawl._native import AckRequest, ForwardedAcks
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.rpc.messages import Heartbeat, Request, Response
from sprawl.delivery.rpc.router import ShardRouter
from sprawl.delivery.subscriptions.ack_forwarding import ELSEWHERE
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import SprawlError

_SHARD_TIMEOUT_S: Final = 0.8

LeaseReport = tuple[str, bytes | None]
"""An ack id, and its job's new progress value as JSON."""


def apply_local_heartbeat(
    live: LiveSubscription, leases: Sequence[LeaseReport], started_count: int
) -> list[str]:
    """Return the result for each lease. The jobs of the first ``started_count`` are running."""
    live.mark_busy()  # The scheduler then stores the starts.
    return live.native.heartbeat(leases, started_count, live.now_ns())


async def apply_heartbeat(
    live: LiveSubscription,
    leases: Sequence[LeaseReport],
    started_count: int,
    router: ShardRouter,
    request: Callable[[str | None, Slots, Request], Awaitable[Response]],
) -> list[str]:
    """Return the result for each lease, which is ``unknown`` if its leader has not responded.

    ``request`` calls the shard that serves some slots.
    """
    results = apply_local_heartbeat(live, leases, started_count)
    ack_ids, values = [ack_id for ack_id, _ in leases], dict(leases)
    started = set(ack_ids[:started_count])
    remote = ForwardedAcks(live.native, AckRequest("ack", ack_ids), results)
    remote_results: dict[str, str] = {}

    async def send_to(node_id: str | None, slots: Slots) -> None:
        _, sent, *_ = remote.encode(slot_bits(slots))
        # The ids keep their order, so the started ones are still the first.
        part = Heartbeat([(it, values[it]) for it in sent], len(started.intersection(sent)))
        with suppress(SprawlError):
            response = await request(node_id, slots, part)
            remote_results.update(zip(sent, response.outcome, strict=False))

    leaders = router.leaders(int.from_bytes(remote.slots, "little"))
    with suppress(TimeoutError):
        async with asyncio.timeout(_SHARD_TIMEOUT_S):
            await asyncio.gather(*starmap(send_to, leaders.items()))
    merged = map(remote_results.get, ack_ids, results, strict=True)
    return ["unknown" if result == ELSEWHERE else result for result in merged]
