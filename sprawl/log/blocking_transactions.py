"""Find the open transactions that keep a nearly full log from freeing space. The broker aborts them."""

from collections.abc import Callable

from sprawl._native import Engine
from sprawl.common.native_types import PartitionTransaction
from sprawl.limits import TRANSACTION_BLOCKING_S_MAX
from sprawl.system.clock import SECOND_NS


def old_transactions(
    engine: Engine, now_ns: int
) -> dict[tuple[int, int, int], PartitionTransaction]:
    """Return the open transactions of all local replicas, except those likely to end soon.

    Each key is a topic id, a partition and the transaction's first offset there.
    """
    started_by_ns = now_ns - TRANSACTION_BLOCKING_S_MAX * SECOND_NS
    return {
        (one.topic_id, one.partition, one.first_offset): one
        for one in engine.transactions.open_transactions(led_only=False)
        if one.started_ns <= started_by_ns
    }


async def blocking_memory_tier(
    engine: Engine, now_ns: Callable[[], int]
) -> list[PartitionTransaction]:
    """Return the blocking transactions of a log without a disk tier."""
    old = old_transactions(engine, now_ns())
    return [
        row for position, row in old.items() if engine.transactions.blocks_memory_tier(*position)
    ]
