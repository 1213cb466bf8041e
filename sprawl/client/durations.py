"""Accept a ``timedelta`` wherever the API takes seconds."""

import math
from datetime import timedelta
from numbers import Number
from typing import SupportsFloat, cast

Seconds = float | timedelta
"""A duration: a number of seconds or a ``timedelta``."""

WholeSeconds = int | timedelta
"""A duration that a node stores in whole seconds. A ``timedelta`` is rounded up."""


def to_seconds[T](value: T | timedelta) -> T | float:
    """Convert a ``timedelta``, or a number such as a ``Decimal``. Return other values unchanged."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if value is None or type(value) in {int, float, bool} or not isinstance(value, Number):
        return value
    return int(value) if isinstance(value, int) else float(cast("SupportsFloat", value))


def to_whole_seconds[T](value: T | timedelta) -> T | int:
    """Convert like ``to_seconds``, but round away from zero, because 0 often means unlimited."""
    if not isinstance(value, timedelta):
        return int(value) if isinstance(value, int) else value
    seconds = value.total_seconds()
    return math.ceil(seconds) if seconds > 0 else math.floor(seconds)
