"""The names and slots of consumer groups, and the errors about them.

A name's length is limited because each offset record contains it.
"""

import re
from typing import Final

import xxhash

from sprawl.delivery.state.records import slot_of_subscription
from sprawl.errors import NotFound, RateLimited
from sprawl.limits import (
    GROUP_NAME_LENGTH_MAX,
    GROUPS_MAX,
)

_GROUP_SUBSCRIPTION_PATTERN: Final = re.compile("group-[0-9a-f]{32}")


def group_subscription_name(group: str) -> str:
    """Return the deterministic name of the subscription that a group's consumers share."""
    return f"group-{xxhash.xxh3_128_hexdigest(group.encode())}"


def slot_of_group(group: str) -> int:
    """Return the slot that stores a group, its offsets and its subscription."""
    return slot_of_subscription(group_subscription_name(group))


def is_name_too_long(group: str) -> bool:
    """Return True if a group name exceeds the limit. A name may contain any character."""
    return len(group.encode()) > GROUP_NAME_LENGTH_MAX


def is_group_subscription(subscription_id: str) -> bool:
    """Return True if the id has the format of a group's shared subscription."""
    return _GROUP_SUBSCRIPTION_PATTERN.fullmatch(subscription_id) is not None


def group_not_found(name: str) -> NotFound:
    """Return the error for a group that does not exist."""
    return NotFound(f"consumer group {name[:64]!r} does not exist", code="group_not_found")


def too_many_groups() -> RateLimited:
    """Return the error for a group that would exceed the node's limit."""
    return RateLimited(f"{GROUPS_MAX} consumer groups exist; delete one first")
