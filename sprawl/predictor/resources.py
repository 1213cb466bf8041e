"""The resources that are forecast. Their order defines the sample layout in memory and on disk."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from msgspec import Struct


class Resource(Struct, frozen=True):
    """A resource's unit, upper bound (``highest``, None if unbounded) and tolerances.

    A forecast within ``tolerance`` counts as accurate. It is a fraction of the mean for rates, and
    in points for percentages. Deviations below ``least + share * expected`` are never anomalies.
    """

    name: str
    unit: str
    highest: float | None
    tolerance: float
    least: float
    share: float


_ALL: Final = (
    Resource("cpu", "percent", 100.0, 10.0, 15.0, 0.0),
    Resource("memory", "percent", 100.0, 10.0, 5.0, 0.0),
    Resource("disk", "percent", 100.0, 10.0, 5.0, 0.0),
    Resource("network", "bytes/s", None, 0.25, 100_000.0, 0.5),
    Resource("message_rate", "messages/s", None, 0.25, 100.0, 0.5),
    Resource("utilization", "percent", 100.0, 10.0, 15.0, 0.0),
    Resource("saturation", "percent", 100.0, 10.0, 15.0, 0.0),
)

RESOURCES: Final[Mapping[str, Resource]] = MappingProxyType({row.name: row for row in _ALL})
"""Resources by name."""
