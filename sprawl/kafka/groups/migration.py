"""Convert a running group between the classic and the consumer protocol (KIP-848).

The first member with the consumer protocol upgrades a classic group. The classic members stay, and
``MixedGroup`` serves them. When only they remain, the group is downgraded. Does no I/O.

A downgrade waits until the remaining members have the same epoch, which becomes the generation.
Unlike Kafka, it also rebalances if the restart of a static member has caused it.
"""

from typing import Final

from msgspec.structs import replace

from sprawl.delivery.groups.consumer_protocol import (
    CONSUMER,
    assigned_partitions,
    encode_assignment,
    has_user_data,
    owned_partitions,
)
from sprawl.delivery.groups.memberships import Member, Membership, Partition, Subscription
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.members import TopicLookup, check_partitions_count
from sprawl.kafka.rejection import Rejected

# Their members need nothing from an assignment but its partitions.
_STANDARD_ASSIGNORS: Final = ("range", "roundrobin", "sticky", "cooperative-sticky")


def upgrade(group: Membership, look_up: TopicLookup) -> Membership:
    """Return a classic group as a consumer group in which no partition moves. Raises Rejected."""
    _check_upgradable(group)
    # The generation's assignment may be for a topic that has since been recreated.
    metadata = look_up(group.topics, {}) | (group.topic_metadata or {})
    check_partitions_count(metadata)
    counts = {topic: one.partitions_count for topic, one in metadata.items()}
    # During a rebalance, a cooperative member also consumes the partitions that it last reported.
    candidates = [(one, assigned_partitions(one.assignment, counts)) for one in group.members]
    candidates += [
        (one, owned_partitions(preferred_metadata(one), counts)) for one in group.members
    ]
    assigned: dict[str, set[Partition]] = {one.member_id: set() for one in group.members}
    taken: set[tuple[str, int]] = set()
    for member, partitions in candidates:
        for topic, number in set(partitions) - taken:
            assigned[member.member_id].add(Partition(topic, metadata[topic].topic_id, number))
        taken.update(partitions)
    members = tuple(
        replace(
            one,
            assignment=b"",
            subscription=Subscription(one.topics),
            epoch=group.generation,
            previous_epoch=group.generation,
            assigned=frozenset(assigned[one.member_id]),
            target=frozenset(at for at in assigned[one.member_id] if at.topic in one.topics),
        )
        for one in group.members
    )
    return replace(
        group.without_members(), group_type="consumer", members=members, topic_metadata=metadata
    )


def downgrade(group: Membership) -> Membership:
    """Return a consumer group whose members are classic, and in one epoch, as a classic group.

    It starts with a rebalance, which elects a leader. Until then, the members can still commit.
    """
    members = tuple(
        replace(
            one,
            assignment=classic_assignment(one),
            subscription=Subscription(),
            epoch=0,
            previous_epoch=0,
            target=frozenset(),
            assigned=frozenset(),
            revoking=frozenset(),
        )
        for one in group.members
    )
    return replace(
        group,
        group_type="classic",
        state="PreparingRebalance",
        generation=group.members[0].epoch,
        protocol="",
        members=members,
    )


def preferred_metadata(member: Member) -> bytes:
    """Return the subscription that a classic member sent for its preferred assignor."""
    return next(iter(member.protocols.values()))


def classic_assignment(member: Member) -> bytes:
    """Encode the partitions that a classic member of a consumer group may consume."""
    partitions = ((one.topic, one.number) for one in member.assigned)
    return encode_assignment(partitions, preferred_metadata(member))


def _check_upgradable(group: Membership) -> None:
    if group.protocol_type != CONSUMER:
        cause = f"its members have the protocol type {group.protocol_type[:64]!r}"
    elif group.protocol not in _STANDARD_ASSIGNORS and any(
        has_user_data(one.assignment) for one in group.members
    ):
        cause = f"its assignor {group.protocol[:64]!r} adds its own data to assignments"
    else:
        return
    # librdkafka 2.12 would silently retry Kafka's code for this case, GROUP_ID_NOT_FOUND.
    raise Rejected(
        ErrorCode.invalid_request,
        f"group {group.name[:64]!r} cannot change to group.protocol=consumer while it runs, "
        f"because {cause}; stop its members first",
    )
