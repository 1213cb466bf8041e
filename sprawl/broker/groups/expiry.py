"""Delete abandoned consumer groups when a node is about to run out of groups or offsets.

Kafka clients often use a random group id and rely on the broker to expire it. Offsets are kept
without a time limit while there is space, and the groups of topics that use little are always kept.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.clock import SECOND_NS, until_next_tick
from sprawl.delivery.groups.offsets import Groups
from sprawl.errors import SprawlError
from sprawl.limits import GROUP_ABANDONED_S, GROUP_EXPIRY_PERCENT, GROUP_EXPIRY_TARGET_PERCENT

_INTERVAL_S: Final = 60

_log: Final = logging.getLogger("sprawl.delivery")


class GroupExpiry:
    """Expires the groups that this node coordinates, least recently committed first."""

    def __init__(self, engine: Engine, groups: Groups, now_ns: Callable[[], int]) -> None:
        self._engine: Final = engine
        self._groups: Final = groups
        self._now_ns: Final = now_ns

    async def run(self) -> None:
        """Expire groups periodically until cancelled."""
        while True:
            await asyncio.sleep(until_next_tick(_INTERVAL_S))
            # After a leader change or a rejected write, the next round starts again.
            with suppress(SprawlError):
                await self.expire()

    async def expire(self) -> int:
        """Delete abandoned groups if a table is nearly full, and return how many."""
        groups, deleted_count = self._groups, 0
        if groups.used_percent() < GROUP_EXPIRY_PERCENT:
            return 0
        candidates = [
            (committed_ns, name)
            async for name in paced(groups.names())
            if (committed_ns := self._abandoned_since_ns(name)) is not None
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
                "deleted %d consumer groups without a commit for %d days, because the node is "
                "near groups_max or group_offsets_max",
                deleted_count,
                GROUP_ABANDONED_S // 86_400,
            )
        return deleted_count

    def _abandoned_since_ns(self, name: str) -> int | None:
        """Return the time of a group's last commit, or None if the group must be kept."""
        if not self._groups.is_expirable(name):
            return None
        committed_ns = self._groups.last_commit_ns(name)
        end_ns = self._engine.kept_until(committed_ns, committed_ns + GROUP_ABANDONED_S * SECOND_NS)
        return committed_ns if end_ns <= self._now_ns() else None
