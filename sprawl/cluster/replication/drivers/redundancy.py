"""Stores whether other nodes have all committed entries of this log.

Startup may discard a corrupt log only if they do.
"""

import asyncio
import logging
from typing import Final

from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.replication.drivers.interfaces import ReplicatedLog
from sprawl.cluster.replication.replicator import Replicator
from sprawl.errors import (
    SprawlError,
)

_log: Final = logging.getLogger("sprawl.cluster")


class RedundancyFlag:
    """Keeps the stored flag in step with the replicator's view."""

    def __init__(self, replicator: Replicator, storage: ReplicatedLog, spawn: Spawn) -> None:
        self._replicator: Final = replicator
        self._storage: Final = storage
        self._spawn: Final = spawn
        self._task: asyncio.Task[None] | None = None

    def update(self) -> None:
        """Persist in the background whether peers have all committed entries, if that changed."""
        if self._is_stale() and (self._task is None or self._task.done()):
            self._task = self._spawn("replication.note", self._persist_flag())

    def _is_stale(self) -> bool:
        is_shared = self._replicator.is_redundant
        is_ours = self._storage.is_replica and not self._storage.is_lost
        return is_ours and is_shared is not None and is_shared != self._storage.is_shared

    async def _persist_flag(self) -> None:
        while self._is_stale():
            is_shared = self._replicator.is_redundant is True
            try:
                await self._storage.set_shared(is_shared=is_shared)
            except SprawlError as error:
                # The driver retries in a second.
                _log.warning("Cannot store the log's redundancy flag: %s", error)
                return
            if is_shared:
                _log.info("Replication caught up: other nodes have a full copy of this node's data")
            else:
                _log.info(
                    "Replica sets changed: other nodes are not yet confirmed to have a full copy "
                    "of this node's data"
                )
