"""Track the led partitions whose finished jobs acknowledged retention cannot remove, for ``doctor``."""

import time
from collections.abc import Mapping
from enum import Enum
from typing import Final, NamedTuple

from sprawl._native import topic_id_text
from sprawl.delivery.state.records import Partition

# A restart or a failover blocks a partition briefly.
_GRACE_S: Final = 15.0
# A partition that was not checked for this long has probably moved, or changed its retention.
_CURRENT_S: Final = 30.0


class Cause(Enum):
    """Why finished jobs stay, and what to do about it. The most urgent cause is first."""

    INVALID_PROGRESS = (
        "a subscription's stored progress is invalid; "
        "replace it with: sprawlctl subscription seek NAME FROM"
    )
    UNREADABLE = (
        "its waiting jobs cannot be read; "
        "check the disk and the bucket, and restore any archived objects"
    )
    NOT_LOADED = (
        "one of its subscriptions is invalid or cannot be loaded; "
        "delete an invalid one, or start the missing nodes"
    )
    GROUPS_UNKNOWN = "the offsets of its consumer groups are unknown; start the missing nodes"
    READING = (
        "the node is still reading the log to find the waiting jobs; "
        "wait, and raise -diskMaxSize if the disk is nearly full"
    )


class _Blockage(NamedTuple):
    cause: Cause
    since_s: float
    checked_s: float


class BlockedPartitions:
    """The partitions whose last check found that finished jobs may have to stay."""

    def __init__(self) -> None:
        self._blocked: dict[Partition, _Blockage] = {}

    def update(self, causes: Mapping[Partition, Cause | None]) -> None:
        """Record the results of one round of checks."""
        now_s = time.monotonic()
        blocked = {
            key: it for key, it in self._blocked.items() if now_s - it.checked_s < _CURRENT_S
        }
        for partition, cause in causes.items():
            known = blocked.pop(partition, None)
            if cause is not None:
                blocked[partition] = _Blockage(cause, known.since_s if known else now_s, now_s)
        self._blocked = blocked

    def describe(self) -> str:
        """Return the most urgent lasting blockage, or an empty string if there is none."""
        now_s, order = time.monotonic(), list(Cause)
        lasting = {
            partition: it.cause
            for partition, it in self._blocked.items()
            if it.checked_s - it.since_s >= _GRACE_S and now_s - it.checked_s < _CURRENT_S
        }
        if not lasting:
            return ""
        (topic_id, number), cause = min(lasting.items(), key=lambda it: order.index(it[1]))
        more = f" (and of {len(lasting) - 1:,} more)" if len(lasting) > 1 else ""
        return (
            f"the finished jobs of topic id {topic_id_text(topic_id)} partition {number}{more} "
            f"cannot be removed, because {cause.value}"
        )
