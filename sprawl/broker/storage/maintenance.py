"""Move messages between tiers and compact storage on request."""

from typing import TYPE_CHECKING, Final

from sprawl._native import Engine
from sprawl.broker.topics.admin import await_metadata
from sprawl.broker.topics.lookup import find_topic
from sprawl.broker.topics.names import check_topic_name
from sprawl.errors import Conflict, InvalidRequest, NotAvailable, Unavailable
from sprawl.limits import COMPACT_WAIT_S

if TYPE_CHECKING:
    from sprawl.cloud.tier import CloudTier
    from sprawl.log.tier import DiskTier

TIERS: Final = ("memory", "disk", "cloud")
_RECLAIM_WAIT_S: Final = 10
_METADATA_WAIT_S: Final = 1


async def move_topic(
    engine: Engine,
    disk: DiskTier | None,
    cloud: CloudTier | None,
    topic: str,
    tier: str,
    *,
    node_id: str,
) -> None:
    """Move a topic's current messages to ``tier`` or a slower one.

    A move to the cloud tier continues in the background. Raises InvalidRequest for an unknown tier,
    NotFound, NotAvailable if the tier is disabled, and Unavailable if the object store is
    unreachable. In that case nothing is moved or scheduled.
    """
    if tier not in TIERS:
        raise InvalidRequest(
            f"{tier[:64]!r} is not one of {', '.join(TIERS)}", code="invalid_member"
        )
    # If one node leads every slot, it creates a topic without waiting for its followers.
    await await_metadata(engine, check_topic_name(topic), bool, _METADATA_WAIT_S)
    find_topic(engine, topic)
    if tier == "memory":
        return
    if disk is None or (tier == "cloud" and cloud is None):
        raise NotAvailable(f"the {tier} tier is off on node {node_id}")
    if tier == "cloud" and cloud is not None and (why := await cloud.session.check_writable()):
        raise Unavailable(f"the cloud tier is unavailable: {why}", retry_after_s=1)
    # All topics share one log, so this evicts the messages of other topics too.
    if tier == "cloud" and cloud is not None:
        await cloud.flush_cluster()
    else:
        await disk.evict_memory()


async def compact(disk: DiskTier | None) -> bool:
    """Apply retention and reclaim disk space. Return False if this continues in the background.

    Raises NotAvailable without a disk tier, and Conflict if a compaction is already running.
    """
    if disk is None:
        raise NotAvailable("storage compaction needs the disk tier, which is off")
    return await disk.compact(COMPACT_WAIT_S)


async def reclaim_space(disk: DiskTier | None) -> bool:
    """Free the space of purged messages. Return False if this continues in the background."""
    if disk is None:
        return True
    try:
        return await disk.compact(_RECLAIM_WAIT_S)
    except Conflict:
        return False
