"""Persist the latest node time and the downtime intervals that retention ignores.

An interval is stored before anything with a later timestamp is appended, so a crash never makes
downtime count towards retention.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final

from sprawl.errors import LogDamaged
from sprawl.log.index.windows import Window
from sprawl.log.store.state_store import StateStore, decode_counter, encode_counter

TIME_STATE: Final = b"time"
"""State key: the latest saved node time, followed by the downtime intervals."""

# How far node time stays behind a wall clock that has stepped forward.
_LAG_STATE: Final = b"clock-lag"

Downtime = tuple[int, int]
"""A downtime interval ``[start, end)`` that retention ignores, in Unix nanoseconds."""

_VERSION: Final = 1
_TIME_HEADER: Final = struct.Struct("<B7xq")
_DOWNTIME_INTERVAL_STRUCT: Final = struct.Struct("<qq")


def time_state(newest_ns: int, downtime: Iterable[Downtime] = ()) -> dict[bytes, bytes]:
    """Encode node time and all downtime intervals, oldest first, as a state record."""
    value = _TIME_HEADER.pack(_VERSION, newest_ns)
    return {
        TIME_STATE: value
        + b"".join(_DOWNTIME_INTERVAL_STRUCT.pack(*interval) for interval in downtime)
    }


def load_time(store: StateStore, windows: Sequence[Window]) -> tuple[int, list[Downtime]]:
    """Return the latest node time in the log (0 if none) and the stored downtime intervals.

    Raises LogDamaged if the state record is malformed.
    """
    newest_ns = max((window.newest_ns for window in windows), default=0)
    value = store.get(TIME_STATE)
    if value is None:
        return newest_ns, []
    rest = len(value) - _TIME_HEADER.size
    if rest < 0 or rest % _DOWNTIME_INTERVAL_STRUCT.size or value[0] != _VERSION:
        raise LogDamaged("state time of the log is malformed, expected version 1")
    saved_ns: int = _TIME_HEADER.unpack_from(value)[1]
    downtime: list[Downtime] = list(
        _DOWNTIME_INTERVAL_STRUCT.iter_unpack(value[_TIME_HEADER.size :])
    )
    # If the node crashed after recording a clock jump but before applying it, apply it now.
    return max(newest_ns, saved_ns, *(end_ns for _, end_ns in downtime)), downtime


def lag_state(lag_ns: int) -> dict[bytes, bytes]:
    """Encode how far node time is behind the wall clock as a state record."""
    return {_LAG_STATE: encode_counter(lag_ns)}


def load_lag(store: StateStore) -> int:
    """Return the stored lag of node time, or 0."""
    value = store.get(_LAG_STATE)
    return 0 if value is None else decode_counter(_LAG_STATE, value)
