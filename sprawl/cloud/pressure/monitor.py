"""Watch the log's growth against the disk limit, and respond in two stages.

1. If the recent growth would pass the warning threshold, uploads start early and are not paced.
2. If it would use up the headroom, or little is left, publishers are limited to a rate that falls
   with the headroom.

The *headroom* is the space that is left before publishes are rejected. The *zone* is the space
between the warning and rejection thresholds, at most ``THROTTLE_ZONE_BYTES_MAX``. If no space is
freed, a zone of any size lasts about 20 s. That allows for a cluster, which frees space only once
per upload permit.
"""

import asyncio
from collections import deque
from typing import Final, Protocol

from sprawl._native import Engine
from sprawl.cloud.pressure.throttle import PublishThrottle
from sprawl.limits import (
    CLOUD_GROWTH_PERIOD_S,
    DISK_REJECT_PERCENT,
    DISK_WARN_PERCENT,
    THROTTLE_UPLOAD_ZONES,
    THROTTLE_ZONE_BYTES_MAX,
    THROTTLE_ZONE_S,
    THROTTLE_ZONE_S_MAX,
)
from sprawl.log.cleanup.disk_limit import DiskLimit

_RECHECK_S: Final = 0.5


class Uploads(Protocol):
    """The parts of ``CloudTier`` that respond to a filling disk."""

    @property
    def throttle(self) -> PublishThrottle:
        """The limit on publishers."""

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        """Upload the oldest window early, or as many windows as will free ``ahead_bytes``."""

    def expedite_uploads(self) -> None:
        """Stop pacing until all due windows are uploaded."""


def publish_rate_limit(headroom_bytes: int, zone_bytes: int) -> int:
    """Return the bytes per second at which the log may grow.

    The limit falls with the square of the headroom. The rest of the space then lasts long enough for
    a slow upload to free a window, and publishers settle at the rate of the uploads. The minimum is
    proportional to the zone, so that this time does not depend on the disk limit.
    """
    rate = int(headroom_bytes**2 / (zone_bytes * THROTTLE_ZONE_S))
    return max(rate, zone_bytes // THROTTLE_ZONE_S_MAX, 1)


class DiskPressure:
    """Sets the timing and speed of uploads, and the publish rate limit, from disk usage."""

    def __init__(self, uploads: Uploads, engine: Engine, limit: DiskLimit) -> None:
        self._uploads: Final = uploads
        self._engine: Final = engine
        self._limit: Final = limit
        self._loop: Final = asyncio.get_running_loop()
        # (time, end of the log) at each update in the growth period.
        self._samples: Final[deque[tuple[float, int]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        """Pass on the disk tier's request for space, and update the response."""
        self._uploads.make_room(ahead_bytes=ahead_bytes)
        self.update()

    def update(self) -> None:
        """Reassess the disk. Call it after each seal; while the disk is filling, it repeats itself."""
        uploads, growth = self._uploads, self._recent_growth()
        shortfall = self._limit.shortfall_bytes(growth)
        is_short = self._limit.headroom_bytes < max(growth, self._zone_bytes())
        if shortfall >= 0:
            # A throttled log grows slowly, so its growth alone would request too few uploads.
            backlog = THROTTLE_UPLOAD_ZONES * self._zone_bytes() if is_short else 0
            uploads.make_room(ahead_bytes=max(shortfall + 1, backlog))
        if is_filling := is_short or shortfall >= 0:
            uploads.expedite_uploads()
        uploads.throttle.set_limit(self._rate_limit if is_short else None)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(_RECHECK_S, self.update) if is_filling else None

    def _recent_growth(self) -> int:
        now_s, head_lsn = self._loop.time(), self._engine.head_lsn()
        self._samples.append((now_s, head_lsn))
        while self._samples[0][0] < now_s - CLOUD_GROWTH_PERIOD_S:
            self._samples.popleft()
        return head_lsn - self._samples[0][1]

    def _zone_bytes(self) -> int:
        above_warning = self._limit.bytes_max * (DISK_REJECT_PERCENT - DISK_WARN_PERCENT) // 100
        return max(1, min(above_warning, THROTTLE_ZONE_BYTES_MAX))

    def _rate_limit(self) -> int:
        return publish_rate_limit(self._limit.headroom_bytes, self._zone_bytes())
