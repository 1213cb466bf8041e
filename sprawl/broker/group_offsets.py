"""Commit, reset and delete the offsets of consumer groups.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

from contextlib import suppress

from sprawl.broker.await_offset import AHEAD, await_offset
from sprawl.broker.engine import Engine
from sprawl.broker.subscription_admin import flush_dead_letters, seek_subscription
from sprawl.delivery.groups import Committed, Groups, Place, subscription_of
from sprawl.delivery.positions import Offsets
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import InvalidRequest
from sprawl.security import rights
from sprawl.security.principal import Principal


async def commit_offset(
    engine: Engine,
    delivery: Subscriptions,
    groups: Groups,
    place: Place,
    offset: int,
    generation: int,
) -> Committed:
    """Commit a group member's offset for ``place``, a (group, topic, partition) tuple.

    ``generation`` is the consumer group generation that the member knows. Raises InvalidRequest if
    the offset is past the end of the partition, and Unavailable if this node no longer leads the
    group's slot.
    """
    group, topic, partition = place

    def commit() -> Committed:
        delivery.check_here(subscription_of(group))
        return groups.commit(place, offset, generation, _end_offset(engine, topic, partition))

    return await await_offset(engine, commit)


async def reset_offset(
    engine: Engine, delivery: Subscriptions, groups: Groups, place: Place, offset: int
) -> Committed:
    """Set a group's offset without a generation check, and seek its shared subscription there.

    ``place`` is (group, topic, partition). The subscription moves only if it reads the partition,
    and at most to the partition's end.
    """
    group, topic, partition = place
    name, offsets = subscription_of(group), [(topic, partition, offset)]
    if name in delivery:
        await await_replicated(engine, offsets)
        await flush_dead_letters(delivery, name, offsets)
    delivery.check_here(name)
    committed = groups.reset(place, offset)
    if name in delivery and delivery.table.get(name).native.reads(topic, partition):
        await seek_subscription(delivery, name, clamp_offsets(engine, offsets))
    return committed


def delete_group(principal: Principal | None, groups: Groups, name: str) -> None:
    """Delete a group and its offsets, if the caller may use it and read all of its topics."""
    if not rights.may_consume(principal, name, groups.all_topics(name)):
        raise rights.forbidden(principal, f"delete the offsets of consumer group {name[:256]!r}")
    groups.delete(name)


async def await_replicated(engine: Engine, offsets: Offsets) -> None:
    """Wait briefly for the local log to reach ``offsets``, and return even if they do not exist.

    Raises Unavailable if this node is known to lag behind a leader.
    """

    def check() -> None:
        for topic, partition, offset in offsets:
            if offset > _end_offset(engine, topic, partition):
                raise InvalidRequest(
                    f"offset {offset} is past the end of the partition", code=AHEAD
                )

    with suppress(InvalidRequest):
        await await_offset(engine, check)


def clamp_offsets(engine: Engine, offsets: Offsets) -> Offsets:
    """Limit each offset to the end offset of its partition."""
    return [
        (topic, partition, min(offset, _end_offset(engine, topic, partition)))
        for topic, partition, offset in offsets
    ]


def _end_offset(engine: Engine, topic: str, partition: int) -> int:
    """Return the partition's end offset on this node, or 0 if the partition is unknown."""
    found = engine.topic_get(topic)
    if found is None or partition >= len(found["partitions"]):
        return 0
    return found["partitions"][partition]["high_offset"]
