"""Find the interests of the consumer groups that this node coordinates."""

from heapq import nsmallest

from sprawl.broker.pacing import paced
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.subscriptions.manager import Subscriptions

GroupOffsets = dict[int, list[tuple[int, str]]]
"""The first offset that each group needs and the group's name, by partition, lowest first."""


async def slowest_groups(
    groups: Groups, delivery: Subscriptions, topic: str, partitions: list[int], count_max: int
) -> GroupOffsets:
    """Return up to ``count_max`` groups per partition, of those that consume the topic."""
    found: GroupOffsets = {}
    async for name in paced(groups.names_in_topic(topic)):
        stored = groups.memberships.stored(name)
        has_joined = bool(stored.generation or stored.protocol_type)
        # HTTP consumers that share a subscription advance that, and not the offsets.
        if not has_joined and group_subscription_name(name) in delivery:
            continue
        committed = groups.offsets.in_topic(name, topic).items()
        offsets = {number: one.offset for number, one in committed if one.offset >= 0}
        is_subscribed = name in groups.memberships.subscribers(topic)
        has_members = has_joined or topic in groups.definitions.topics_of(name)
        for number in partitions if committed or is_subscribed else ():
            # Members get every partition, but commit only where they have received a record.
            if has_members or number in offsets:
                found.setdefault(number, []).append((offsets.get(number, 0), name))
    return {number: nsmallest(count_max, interests) for number, interests in found.items()}
