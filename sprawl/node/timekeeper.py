"""Decide how node time follows the wall clock. This module performs no I/O.

Node time never goes backwards. It runs within 500 ppm of the monotonic clock, or at half speed
after an accepted backward step. It jumps only forward, and only at the caller's request.
"""

from typing import TYPE_CHECKING, Final

from sprawl.limits import CLOCK_FOLLOWED_STEP_S_MAX, CLOCK_STEP_S_MAX, CLOCK_TRUST_S, DOWNTIME_S_MAX
from sprawl.system.clock import SECOND_NS

if TYPE_CHECKING:
    from sprawl._hot.timing import NodeTime

_STEP_NS: Final = CLOCK_STEP_S_MAX * SECOND_NS
_DOWNTIME_NS: Final = DOWNTIME_S_MAX * SECOND_NS
_TRUST_NS: Final = CLOCK_TRUST_S * SECOND_NS
# A new member can still adopt its cluster's time if its wall clock is ahead by up to this much.
_EMPTY_LOG_MARGIN_NS: Final = CLOCK_FOLLOWED_STEP_S_MAX * SECOND_NS
# Slew divisors: correct by 1 ns in every N. Normally 500 ppm; half after an accepted backward step.
_SLEW_DIVISOR: Final = 2_000
_HALF_SPEED_SLEW_DIVISOR: Final = 2


def start_time_ns(newest_ns: int, wall_ns: int) -> int:
    """Return node time after a start. ``newest_ns`` is the log's latest timestamp, or 0."""
    return max(newest_ns, wall_ns) if _is_plausible(newest_ns, wall_ns) else newest_ns


def _is_plausible(newest_ns: int, wall_ns: int) -> bool:
    return newest_ns == 0 or -_STEP_NS < wall_ns - newest_ns <= _DOWNTIME_NS


class Timekeeper:
    """Steers node time, the clock for message timestamps, toward the wall clock.

    Node time never goes backwards. Call ``tick`` once a second.
    """

    def __init__(self, time: NodeTime) -> None:
        self.is_suspect = False
        self._time = time
        # Whether the wall clock has been trusted at any point since startup.
        self._has_trusted_wall_clock = True
        self._is_slowed = False
        self._behind_ns = 0
        self._trusted_from_ns = 0

    @property
    def is_slowed(self) -> bool:
        """Whether node time runs at half speed towards an accepted wall clock."""
        return self._is_slowed

    def begin(
        self, newest_ns: int, monotonic_ns: int, wall_ns: int, *, is_deferred: bool = False
    ) -> int:
        """Initialize and return node time. ``newest_ns`` is the log's latest timestamp, or 0.

        With ``is_deferred``, it starts in the past, and the caller later skips to the present.
        """
        self._has_trusted_wall_clock = _is_plausible(newest_ns, wall_ns)
        node_ns = start_time_ns(newest_ns, wall_ns)
        if is_deferred:
            node_ns = newest_ns or max(wall_ns - _EMPTY_LOG_MARGIN_NS, 0)
        self._time.steer(monotonic_ns, node_ns, 0, _SLEW_DIVISOR)
        return node_ns

    def tick(self, monotonic_ns: int, wall_ns: int) -> int | None:
        """Slew toward the wall clock if it is plausible; otherwise let node time run freely.

        Return a time to jump to if this is the first plausible reading since startup.
        """
        node_ns = self._time.at(monotonic_ns)
        was_behind_ns, self._behind_ns = self._behind_ns, wall_ns - node_ns
        behind_ns = self._behind_ns
        # Stay at half speed until the clocks meet, unless the wall clock steps back again.
        self._is_slowed &= was_behind_ns - _STEP_NS < behind_ns < -SECOND_NS
        is_right = abs(behind_ns) < _STEP_NS
        self._has_trusted_wall_clock |= is_right
        if is_right or self._is_slowed:
            part = _HALF_SPEED_SLEW_DIVISOR if self._is_slowed else _SLEW_DIVISOR
            self._time.steer(monotonic_ns, node_ns, behind_ns, part)
        else:
            self._time.steer(monotonic_ns, node_ns, 0, _SLEW_DIVISOR)
            if not self._has_trusted_wall_clock and 0 < behind_ns <= _DOWNTIME_NS:
                return wall_ns
            self._trusted_from_ns = monotonic_ns + _TRUST_NS
        self.is_suspect = monotonic_ns < self._trusted_from_ns
        return None

    def accept(self, monotonic_ns: int, wall_ns: int) -> int | None:
        """Trust the wall clock. Return the time to jump to if it is ahead."""
        node_ns = self._time.at(monotonic_ns)
        if wall_ns > node_ns:
            return wall_ns
        self._behind_ns = wall_ns - node_ns
        self._is_slowed = True
        self._trust_wall_clock(monotonic_ns, node_ns)
        return None

    def jump(self, monotonic_ns: int, to_ns: int) -> None:
        """Advance node time to ``to_ns`` and trust the wall clock.

        The caller must first record the gap as downtime, so that messages do not age during it.
        """
        self._trust_wall_clock(monotonic_ns, max(to_ns, self._time.at(monotonic_ns)))

    def skip(self, monotonic_ns: int, to_ns: int) -> None:
        """Jump to ``to_ns``, as after a suspend, without changing trust in the wall clock."""
        self._time.steer(monotonic_ns, max(to_ns, self._time.at(monotonic_ns)), 0, _SLEW_DIVISOR)

    def _trust_wall_clock(self, monotonic_ns: int, node_ns: int) -> None:
        self._time.steer(monotonic_ns, node_ns, 0, _SLEW_DIVISOR)
        self._has_trusted_wall_clock = True
        self._trusted_from_ns = monotonic_ns
        self.is_suspect = False
