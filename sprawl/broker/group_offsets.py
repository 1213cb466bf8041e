"""Commit, reset and delete the offsets of consumer groups.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

from sprawl.broker.subscription_admin import flush_dead_letters, seek_subscription
from sprawl.delivery.groups import Committed, Groups, Place, subscription_of
from sprawl.delivery.positions import Offsets
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.security import rights
from sprawl.security.principal import Principal


async def commit_offset(
    delivery: Subscriptions,
    groups: Groups,
    place: Place,
    offset: int,
    generation: int,
) -> Committed:
    """Commit a group member's offset for ``place``, a (group, topic, partition) tuple.

    ``generation`` is the consumer group generation that the member knows. Raises InvalidRequest if
    the offset is past the end of the partition, and Unavailable if this node no longer leads the
    group's slot or the partition's leader is unreachable.
    """
    group, topic, partition = place
    delivery.check_here(subscription_of(group))
    ((*_, reachable),) = await delivery.positions.clamp([(topic, partition, offset)])
    delivery.check_here(subscription_of(group))
    return groups.commit(place, offset, generation, reachable)


async def reset_offset(
    delivery: Subscriptions, groups: Groups, place: Place, offset: int
) -> Committed:
    """Set a group's offset without a generation check, and seek its shared subscription there.

    ``place`` is (group, topic, partition). The subscription moves only if it reads the partition,
    and at most to the partition's end.
    """
    group, topic, partition = place
    name = subscription_of(group)
    offsets: Offsets = [(topic, partition, offset)]
    if name in delivery:
        offsets = await delivery.positions.clamp(offsets)
        await flush_dead_letters(delivery, name, offsets)
    delivery.check_here(name)
    committed = groups.reset(place, offset)
    if name in delivery and delivery.table.get(name).native.reads(topic, partition):
        await seek_subscription(delivery, name, offsets)
    return committed


def delete_group(principal: Principal | None, groups: Groups, name: str) -> None:
    """Delete a group and its offsets, if the caller may use it and read all of its topics."""
    if not rights.may_consume(principal, name, groups.all_topics(name)):
        raise rights.forbidden(principal, f"delete the offsets of consumer group {name[:256]!r}")
    groups.delete(name)
