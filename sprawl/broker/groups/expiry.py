"""Delete abandoned consumer groups when a node is about to run out of groups or offsets.

Kafka clients often use a random group id and rely on the broker to expire it. Offsets are kept
without a time limit while there is space, and a group is kept if all its topics use little.
"""

import logging
from collections.abc import Callable, Container
from typing import Final

from sprawl import jobs
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.clock import SECOND_NS
from sprawl.delivery.groups.offsets import Groups, group_subscription_name
from sprawl.limits import (
    GROUP_ABANDONED_S,
    GROUP_EXPIRY_GRACE_S,
    GROUP_EXPIRY_PERCENT,
    GROUP_EXPIRY_TARGET_PERCENT,
)

_INTERVAL_S: Final = 60

_log: Final = logging.getLogger("sprawl.delivery")


class GroupExpiry:
    """Expires the groups that this node coordinates, least recently used first."""

    def __init__(
        self,
        engine: Engine,
        groups: Groups,
        subscription_names: Container[str],
        now_ns: Callable[[], int],
    ) -> None:
        self._engine: Final = engine
        self._groups: Final = groups
        self._subscription_names: Final = subscription_names
        self._now_ns: Final = now_ns

    async def run(self) -> None:
        """Expire groups periodically until cancelled."""
        await jobs.every("broker.group-expiry", _INTERVAL_S, self.expire)

    async def expire(self) -> int:
        """Delete abandoned groups if a table is nearly full, and return how many."""
        groups, deleted_count = self._groups, 0
        if groups.used_percent() < GROUP_EXPIRY_PERCENT:
            return 0
        candidates = [
            (used_ns, name)
            async for name in paced(groups.names())
            if (used_ns := self._abandoned_since_ns(name)) is not None
        ]
        async for _, name in paced(sorted(candidates)):
            if groups.used_percent() <= GROUP_EXPIRY_TARGET_PERCENT:
                break
            # A consumer may have joined or committed during the scan.
            if self._abandoned_since_ns(name) is not None:
                groups.delete(name)
                deleted_count += 1
        if deleted_count:
            _log.warning(
                "deleted %d consumer groups that were unused for %d days, because the node is "
                "near groups_max or group_offsets_max",
                deleted_count,
                GROUP_ABANDONED_S // 86_400,
            )
        return deleted_count

    def _abandoned_since_ns(self, name: str) -> int | None:
        """Return the time of a group's last use, or None if the group must be kept."""
        groups = self._groups
        if (
            not groups.is_expirable(name)
            or group_subscription_name(name) in self._subscription_names
        ):
            return None
        # Members that the stored snapshot lacks need time to rejoin after a failover or restore.
        loaded_ns = groups.loaded_at_ns(name)
        if loaded_ns is not None and not self._has_elapsed(loaded_ns, GROUP_EXPIRY_GRACE_S):
            return None
        used_ns = groups.last_used_ns(name)
        return used_ns if self._has_elapsed(used_ns, GROUP_ABANDONED_S) else None

    def _has_elapsed(self, since_ns: int, duration_s: int) -> bool:
        """Return True if ``duration_s`` has passed since ``since_ns``, not counting downtime."""
        return (
            self._engine.kept_until(since_ns, since_ns + duration_s * SECOND_NS) <= self._now_ns()
        )
