"""A planted bug, and the scenario that must detect it."""

from collections.abc import Callable
from typing import NamedTuple


class PlantedBug(NamedTuple):
    """A patch of the server. ``failure`` is a pattern for the output of the failed ``scenario``."""

    patch: Callable[[], object]
    scenario: str = ""
    failure: str = ""
