"""What is unusual about single topics.

In: once a second, which topics got most messages; the end of each minute. Out: anomalies of their rates. Invariants: the
busiest topics are watched, a bounded number; one that falls silent stays until another needs its place, since its
silence may be what somebody has to know; publishes cost nothing for it.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from msgspec import Struct

from sprawl.limits import PREDICTOR_LOOKS_MAX, PREDICTOR_TOPICS_MAX
from sprawl.predictor.anomalies import Anomaly, Detector
from sprawl.predictor.samples import MINUTE

# A difference below so many messages a second, or half of what was expected, is never unusual.
_LEAST: Final = 10.0
_SHARE: Final = 0.5
# What one minute adds to the level of a topic: an hour is remembered.
_WEIGHT: Final = 1 / 60


class Busy(Protocol):
    """What knows the newest messages."""

    def busiest(
        self, since: int, looks_max: int, count_max: int, watched: Sequence[str]
    ) -> tuple[list[tuple[str, int]], int]:
        """Watched topics that are still here, then those with most records from a log position on; where to go on."""


class _Watched(Struct):
    detector: Detector
    level: float
    """Messages a second, the newest hour counting most."""


class TopicRates:
    """Watches the busiest topics of one node."""

    def __init__(self, log: Busy) -> None:
        self._log = log
        self._since = 0
        self._counts: Counter[str] = Counter()
        self._watched: dict[str, _Watched] = {}

    def look(self) -> None:
        """Counts what came since the last look; once a second."""
        found, self._since = self._log.busiest(
            self._since, PREDICTOR_LOOKS_MAX, PREDICTOR_TOPICS_MAX, list(self._watched)
        )
        counts = dict(found)
        self._counts.update(counts)
        # One that was deleted, or has another leader, has not fallen silent.
        for name in self._watched.keys() - counts.keys():
            del self._watched[name], self._counts[name]

    def end_minute(self, at_ns: int) -> Iterator[Anomaly]:
        """Holds the minute that has ended against what was usual for each topic."""
        rates = {name: count / MINUTE for name, count in self._counts.items()}
        self._counts.clear()
        for name, rate in sorted(rates.items(), key=lambda found: -found[1]):
            if name not in self._watched and not self._watch(name, rate):
                break
        for name, watched in self._watched.items():
            rate = rates.get(name, 0.0)
            watched.level += _WEIGHT * (rate - watched.level)
            if (found := watched.detector.take(rate, at_ns)) is not None:
                yield found

    def _watch(self, name: str, rate: float) -> bool:
        """Gives a topic a place, that of one half as busy if need be; False where there is none."""
        if len(self._watched) >= PREDICTOR_TOPICS_MAX:
            least = min(self._watched, key=lambda other: self._watched[other].level)
            if 2 * self._watched[least].level > rate:
                return False
            del self._watched[least]
        detector = Detector("message_rate", least=_LEAST, share=_SHARE, topic=name)
        self._watched[name] = _Watched(detector, rate)
        return True
