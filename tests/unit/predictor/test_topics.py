"""Per-topic anomaly detection."""

import random
from collections.abc import Sequence

from sprawl.limits import PREDICTOR_TOPICS_MAX
from sprawl.predictor.anomalies import Anomaly
from sprawl.predictor.topics import TopicRates
from sprawl.system.clock import SECOND_NS


class Load:
    """A fake log with the given per-topic rates, in messages per second."""

    def __init__(self, rates: dict[str, float]) -> None:
        self.rates = rates
        self._rng = random.Random(3)
        self._minute = 0

    def busiest(
        self, since: int, looks_max: int, count_max: int, watched: Sequence[str]
    ) -> tuple[list[tuple[str, int]], int]:
        assert looks_max > 0
        found = {
            name: round(rate * 60 * self._rng.uniform(0.95, 1.05))
            for name, rate in self.rates.items()
        }
        named = [(name, found.pop(name)) for name in watched if name in found]
        return named + sorted(found.items(), key=lambda topic: -topic[1])[:count_max], since + 1

    def feed(self, topics: TopicRates, minutes: int) -> list[Anomaly]:
        """Simulate ``minutes`` of load, polling once per minute."""
        reported = []
        for _ in range(minutes):
            topics.poll()
            self._minute += 1
            reported += topics.end_minute(self._minute * 60 * SECOND_NS)
        return reported


def test_rate_drop_and_spike_are_each_reported_once() -> None:
    load = Load({"calm": 50, "orders": 200, "rare": 1})
    topics = TopicRates(load)
    assert load.feed(topics, 60) == []
    load.rates["orders"] = 0
    load.rates["calm"] = 900
    found = {anomaly.topic: anomaly for anomaly in load.feed(topics, 10)}
    assert found.keys() == {"calm", "orders"}
    assert found["orders"].value == 0
    assert 850 < found["calm"].value < 950
    assert {anomaly.resource for anomaly in found.values()} == {"message_rate"}


def test_busier_topic_displaces_the_least_busy_one() -> None:
    load = Load({f"t{at}": 100.0 + at for at in range(PREDICTOR_TOPICS_MAX)})
    topics = TopicRates(load)
    load.feed(topics, 60)
    load.rates |= {"little": 110, "much": 1000}
    load.feed(topics, 60)
    load.rates |= {"little": 5000, "much": 0, "t49": 0}
    reported = {anomaly.topic for anomaly in load.feed(topics, 1)}
    assert reported == {"much", "t49"}, "`little` has no history yet"


def test_deleted_or_moved_topic_is_not_an_anomaly() -> None:
    load = Load({"stays": 50, "goes": 200})
    topics = TopicRates(load)
    load.feed(topics, 60)
    del load.rates["goes"]
    assert load.feed(topics, 5) == []
