"""The types and limits that the state machines of both group protocols share."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from sprawl import limits
from sprawl.delivery.groups.memberships import Member, TopicMetadata
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected

# Estimated memory overhead of a member, and of each of its protocols, topics and partitions.
MEMBER_BYTES: Final = 1024
ITEM_BYTES: Final = 128


TopicLookup = Callable[[Iterable[str], Mapping[str, TopicMetadata]], dict[str, TopicMetadata]]
"""Returns the metadata of those named topics that exist, given its previous result."""


class Identity(NamedTuple):
    """The member that a request claims to be, and its generation or member epoch."""

    member_id: str
    instance_id: str | None = None
    generation: int = -1


class MemberCounts[K](dict[K, int]):
    """The number of members that have each key, such as a topic. No count is zero."""

    def add(self, keys: Iterable[K], change: int) -> None:
        """Count a member's keys with a ``change`` of 1, or remove them with -1."""
        for key in keys:
            if count := self.get(key, 0) + change:
                self[key] = count
            else:
                del self[key]

    def of_others(self, own: Iterable[K]) -> set[K]:
        """Return the keys that remain without the member that has the keys ``own``."""
        return self.keys() - {key for key in own if self[key] == 1}


def member_bytes(member: Member) -> int:
    """Estimate a member's memory use, without the partitions that the coordinator assigns."""
    wanted = member.subscription
    names = (member.client_id, member.instance_id or "", *member.protocols, *member.topics)
    names += tuple(wanted.names - member.topics)
    data_bytes = len(member.assignment) + sum(map(len, member.protocols.values()))
    data_bytes += len(wanted.regex) + len(wanted.rack_id or "")
    return MEMBER_BYTES + ITEM_BYTES * len(names) + sum(map(len, names)) + data_bytes


def check_growth(size_bytes: int, added_bytes: int, spare_bytes: float) -> None:
    """Raise Rejected if a group would exceed its own memory limit, or what the node has left."""
    if added_bytes > max(0, min(spare_bytes, limits.GROUP_STATE_BYTES_MAX - size_bytes)):
        reason = "the memory for group members is used up; use fewer members or topics"
        raise Rejected(ErrorCode.group_max_size_reached, reason)


def check_topics_count(topics: Collection[str]) -> None:
    """Raise Rejected if a group would subscribe to too many topics."""
    if len(topics) > limits.SUBSCRIPTION_TOPICS_MAX:
        reason = f"a group can subscribe to at most {limits.SUBSCRIPTION_TOPICS_MAX} topics"
        raise Rejected(ErrorCode.policy_violation, reason)


def check_partitions_count(metadata: Mapping[str, TopicMetadata]) -> None:
    """Raise Rejected if the coordinator would have to assign too many partitions."""
    if (count := partitions_count(metadata)) > (count_max := limits.GROUP_PARTITIONS_MAX):
        reason = f"the group's topics have {count} partitions, but the limit is {count_max}"
        raise Rejected(ErrorCode.policy_violation, reason)


def partitions_count(metadata: Mapping[str, TopicMetadata]) -> int:
    """Return the number of partitions in all topics."""
    return sum(topic.partitions_count for topic in metadata.values())


def check_session_timeout(member: Member) -> None:
    """Raise Rejected if a classic member's session timeout is out of range."""
    if not limits.GROUP_SESSION_S_MIN <= member.session_timeout_s <= limits.GROUP_SESSION_S_MAX:
        raise Rejected(ErrorCode.invalid_session_timeout)


def new_member_id(member: Member, unique_suffix: str) -> str:
    """Return the id for a classic member that joins without one."""
    prefix = (member.instance_id or member.client_id)[: limits.GROUP_NAME_LENGTH_MAX]
    return f"{prefix}-{unique_suffix}"
