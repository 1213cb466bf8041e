"""Detect anomalies in the message rates of the busiest topics, at no cost to the publish path.

The number of watched topics is bounded. An idle topic stays watched until a busier one displaces
it, because the drop in traffic may itself be an anomaly.
"""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl.limits import PREDICTOR_SCAN_MAX, PREDICTOR_TOPICS_MAX
from sprawl.predictor.anomalies import Anomaly, Detector
from sprawl.predictor.samples import MINUTE

if TYPE_CHECKING:
    from sprawl._native import LogActivity

# Ignore deviations below this many messages per second plus this fraction of the expected rate.
_DEVIATION_MIN: Final = 10.0
_RELATIVE_DEVIATION_MIN: Final = 0.5
# Per-minute smoothing factor of a topic's level, for a window of about an hour.
_SMOOTHING_FACTOR_PER_MINUTE: Final = 1 / 60


class _Watched(Struct):
    detector: Detector
    level: float
    """Moving average of messages per second."""


class TopicRates:
    """Watches the busiest topics of one node."""

    def __init__(self, log: LogActivity) -> None:
        self._log = log
        self._since = 0
        self._counts: Counter[str] = Counter()
        self._watched: dict[str, _Watched] = {}

    def poll(self) -> None:
        """Count the messages since the previous call. Called once a second."""
        found, self._since = self._log.busiest(
            self._since, PREDICTOR_SCAN_MAX, PREDICTOR_TOPICS_MAX, list(self._watched)
        )
        counts = dict(found)
        self._counts.update(counts)
        # Stop watching topics that were deleted or changed leader; they are not anomalies.
        for name in self._watched.keys() - counts.keys():
            del self._watched[name], self._counts[name]

    def end_minute(self, at_ns: int) -> Iterator[Anomaly]:
        """Yield each topic's anomaly, if any, for the minute that just ended."""
        rates = {name: count / MINUTE for name, count in self._counts.items()}
        self._counts.clear()
        for name, rate in sorted(rates.items(), key=lambda found: -found[1]):
            if name not in self._watched and not self._watch(name, rate):
                break
        for name, watched in self._watched.items():
            rate = rates.get(name, 0.0)
            watched.level += _SMOOTHING_FACTOR_PER_MINUTE * (rate - watched.level)
            if (found := watched.detector.take(rate, at_ns)) is not None:
                yield found

    def _watch(self, name: str, rate: float) -> bool:
        """Start watching a topic, evicting one at most half as busy. Return False if full."""
        if len(self._watched) >= PREDICTOR_TOPICS_MAX:
            least = min(self._watched, key=lambda other: self._watched[other].level)
            if 2 * self._watched[least].level > rate:
                return False
            del self._watched[least]
        detector = Detector(
            "message_rate", least=_DEVIATION_MIN, share=_RELATIVE_DEVIATION_MIN, topic=name
        )
        self._watched[name] = _Watched(detector, rate)
        return True
