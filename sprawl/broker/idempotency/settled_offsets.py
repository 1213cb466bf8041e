"""Tell the engine how far the subscriptions of each partition with job ids have settled it.

Every replica keeps job ids, but only the leader has the progress of subscriptions, so replicas ask it.
An offset that is late or missing only keeps ids for longer.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from typing import Final

from msgspec import Struct

from sprawl import jobs
from sprawl._native import slot_of
from sprawl.broker.claims.service import Claims
from sprawl.broker.engine import Engine
from sprawl.broker.messages.lookup import topic_name
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.idempotency_keys import FindSettledOffsets
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError

_INTERVAL_S: Final = 2.0
_PARTITIONS_PER_ROUND: Final = 1024


class SettledOffsets(Struct, frozen=True):
    """Collects settled offsets for this node's engine, and serves those of the led partitions."""

    engine: Engine
    view: NodeView
    delivery: Subscriptions
    router: OperationRouter
    claims: Claims

    async def run(self) -> None:
        """Update the offsets of some partitions every two seconds, until cancelled."""
        await jobs.every("broker.job-ids", _INTERVAL_S, self._update)

    async def serve(self, operation: FindSettledOffsets) -> list[int | None]:
        """Return the settled offsets of partitions that this node leads."""
        return [self.local_offset(one) async for one in paced(operation.partitions)]

    def local_offset(self, partition: Partition) -> int | None:
        """Return None unless the partition has subscriptions, and all have their progress here."""
        return self.claims.local(partition).settled_offset

    async def _update(self) -> None:
        engine = self.engine
        # A new node may not know every subscription yet.
        if not engine.has_all_metadata:
            return
        by_leader: defaultdict[str | None, list[tuple[int, Partition]]] = defaultdict(list)
        async for partition in paced(engine.partitions_with_job_ids(_PARTITIONS_PER_ROUND)):
            if (topic := topic_name(engine, partition[0])) is None:
                continue
            if self.claims.has_subscriptions(topic):
                slot = slot_of(topic, partition[1])
                by_leader[self.view.cluster.slots([slot])[0].leader].append((slot, partition))
            else:
                engine.set_settled_offset(partition, None, self.view.now_ns())
        await asyncio.gather(*map(self._ask_leader, by_leader.values()))

    async def _ask_leader(self, located: list[tuple[int, Partition]]) -> None:
        partitions = [partition for _, partition in located]
        with suppress(SprawlError):
            offsets = await self.router.run(FindSettledOffsets(located[0][0], partitions))
            for partition, offset in zip(partitions, offsets, strict=True):
                # Without an offset, the engine still applies the log start offset.
                self.engine.set_settled_offset(partition, offset or 0, self.view.now_ns())
