"""Reads log entries from disk for lagging followers, and throttles their catch-up traffic."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from sprawl.cluster.replication.drivers.interfaces import ReplicatedLog
from sprawl.cluster.replication.effects import ReadRange
from sprawl.cluster.replication.replicator import Replicator
from sprawl.common.model import short_id
from sprawl.errors import (
    LogDamaged,
    Unavailable,
)
from sprawl.limits import (
    REPLICA_MESSAGE_BYTES,
)

_log: Final = logging.getLogger("sprawl.cluster")
# Catch-up throttling: pause for this multiple of a disk read's duration, up to the maximum. A large
# message from memory is followed by the maximum pause.
_PAUSE_FACTOR: Final = 4
_PAUSE_S_MAX: Final = 0.01


class CatchUp:
    """Serves followers that are behind. ``changed`` schedules the replicator's next flush."""

    def __init__(
        self, replicator: Replicator, storage: ReplicatedLog, changed: Callable[[], None]
    ) -> None:
        self._replicator: Final = replicator
        self._storage: Final = storage
        self._changed: Final = changed
        self._loop: Final = asyncio.get_running_loop()
        self._head_lsn = 0
        # Log growth during the last tick.
        self._last_tick_growth_bytes = 0

    def tick(self) -> None:
        """Measure the publish traffic since the last tick, and choose the nodes to throttle."""
        before, self._head_lsn = self._head_lsn, self._storage.head_lsn
        self._last_tick_growth_bytes = self._head_lsn - before
        replicator = self._replicator
        # A volatile log would meanwhile drop the entries that the node needs next.
        may_throttle = self._is_traffic_light and not self._storage.is_volatile
        candidates = replicator.context.connected if may_throttle else ()
        replicator.streams.set_throttled([name for name in candidates if replicator.is_spare(name)])

    async def read(self, node_id: str, wanted: ReadRange) -> None:
        """Read entries for a follower, and pass them to the replicator."""
        if wanted[1] == 0:
            # A new replica needs state that entries do not carry, so it must fetch a snapshot.
            self._replicator.streams.read_completed(node_id, wanted, None)
            self._changed()
            return
        began_s = self._loop.time()
        try:
            found = await self._storage.read_stream(*wanted, REPLICA_MESSAGE_BYTES)
        except LogDamaged as error:
            _log.error(
                "slot %d cannot be read for node %s: %s", wanted[0], short_id(node_id), error
            )
            found = None
        except Unavailable as error:
            _log.warning(
                "Will retry reading slot %d for node %s: %s", wanted[0], short_id(node_id), error
            )
            self._replicator.streams.read_failed(node_id, wanted)
            return
        if self._is_traffic_light:
            await asyncio.sleep(min(_PAUSE_FACTOR * (self._loop.time() - began_s), _PAUSE_S_MAX))
        self._replicator.streams.read_completed(node_id, wanted, found)
        self._changed()

    @property
    def _is_traffic_light(self) -> bool:
        """Whether publish traffic is light, so that catch-up is throttled to protect its latency.

        Under heavy traffic a throttled follower would never catch up.
        """
        return 0 < self._last_tick_growth_bytes < REPLICA_MESSAGE_BYTES

    def resume_later(self) -> None:
        """End the pause of the throttled nodes after a short delay."""
        self._loop.call_later(_PAUSE_S_MAX, self._resume_throttled_streams)

    def _resume_throttled_streams(self) -> None:
        self._replicator.streams.resume_throttled()
        self._changed()
