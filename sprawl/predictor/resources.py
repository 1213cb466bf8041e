"""What is forecast, in which unit, and between which bounds it can lie.

In: nothing. Out: ``RESOURCES``. Invariant: the order is that of the samples in memory and on disk.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from msgspec import Struct


class Resource(Struct, frozen=True):
    """``highest`` is None where there is no bound; a forecast that is off by ``tolerance`` was close.

    The tolerance of a rate is a share of its mean, that of a percentage is in points. What differs from what is
    expected by less than ``least`` and a ``share`` of it is no anomaly, however calm the load was.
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
)

RESOURCES: Final[Mapping[str, Resource]] = MappingProxyType({row.name: row for row in _ALL})
"""Every resource by its name."""
