"""Commit and reset the offsets of consumer groups.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

from collections.abc import Mapping

from sprawl.broker.pacing import paced
from sprawl.broker.subscriptions.access import require_manage
from sprawl.broker.subscriptions.admin import flush_dead_letters, seek_subscription
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.offset_format import Committed, Place
from sprawl.delivery.groups.offsets import Commit
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.positions import Offsets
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
    delivery.require_local_slot(group_subscription_name(group))
    ((*_, reachable),) = await delivery.positions.clamp([(topic, partition, offset)])
    delivery.require_local_slot(group_subscription_name(group))
    return groups.commit(place, offset, generation, reachable)


async def reset_offset(
    delivery: Subscriptions, groups: Groups, place: Place, offset: int
) -> Committed:
    """Set a group's offset without a generation check, and seek its shared subscription there.

    ``place`` is (group, topic, partition). The subscription moves only if it reads the partition,
    and at most to the partition's end.
    """
    group, topic, partition = place
    name = group_subscription_name(group)
    offsets: Offsets = [(topic, partition, offset)]
    if name in delivery:
        offsets = await delivery.positions.clamp(offsets)
        await flush_dead_letters(delivery, name, offsets)
    delivery.require_local_slot(name)
    committed = groups.reset_offset(place, offset)
    if name in delivery and delivery.table.get(name).native.reads(topic, partition):
        await seek_subscription(delivery, name, offsets)
    return committed


async def seek_shared_subscription(
    principal: Principal | None,
    delivery: Subscriptions,
    groups: Groups,
    name: str,
    commits: Mapping[str, Mapping[int, Commit]],
) -> None:
    """Move the subscription that a group's HTTP consumers share, if any. Raises NotAllowed."""
    if group_subscription_name(name) in delivery:
        require_manage(principal, delivery, group_subscription_name(name))
        for topic, offsets in commits.items():
            async for partition, commit in paced(offsets.items()):
                if (offset := commit.offset) >= 0:
                    await reset_offset(delivery, groups, (name, topic, partition), offset)
