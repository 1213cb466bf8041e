"""Publish to a ``ShardedLog`` and drive its subscription."""

from typing import Any, Final

from sprawl.delivery.state.inactive_shards import progress_in_slot
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from tests.unit.delivery.sharded_log import ShardedLog
from tests.unit.delivery.shared_log import NAMES, remote_slot

WORK: Final = slot_of_subscription("work")
# Node b leads `jobs.b`, and so on. Node a owns the subscription.
A, B, C = SLOTS = tuple(remote_slot(f"jobs.{name}") for name in NAMES)


async def publish(log: ShardedLog, *payloads: str) -> None:
    """Publish each payload to the topic named by its first letter."""
    for payload in payloads:
        leader = log.leads[SLOTS[NAMES.index(payload[0])]]
        log.nodes[leader].publish(f"jobs.{payload[0]}", payload)
    await log.settle()


async def filled(log: ShardedLog, *payloads: str, **settings: Any) -> None:
    await publish(log, *payloads)
    await log.subscribe("jobs.*", **settings)


def revisions(log: ShardedLog) -> dict[int, list[int]]:
    """Return the revisions of the progress records, by slot."""
    found = {
        slot: sorted(kept.revision for kept in progress_in_slot(slot, records))
        for slot, records in log.records().items()
    }
    return {slot: some for slot, some in found.items() if some}


def stream(log: ShardedLog, messages_max: int) -> tuple[LiveSubscription, PullOptions]:
    return log.owner.all.open_consumer(
        "work", "json", messages_max=messages_max, bytes_max=1 << 20, is_stream=True
    )


async def seek(log: ShardedLog, to: Any) -> None:
    seeking = log.owner.all.seek("work", to)
    assert seeking is not None
    await log.done(seeking)
