"""Publish a simulated shop's prices and orders over HTTP."""

import random
import time
from typing import Any, Final

from sprawl.client.sync import Client, Outgoing

PRODUCTS: Final = ("apples", "bread", "cheese", "coffee", "honey", "tea")
# Flink's event time advances only if every partition receives events. The products cover both.
PARTITIONS: Final = 2
# Prices are announced in advance, because the join of Quix Streams does not wait for a late one.
PRICE_NOTICE_S: Final = 60


class Shop:
    """Creates the topics and generates the same events on every run, relative to ``start_ms``.

    Attributes:
        start_ms: Event time of the first second, at a window boundary.
        elapsed_s: Seconds of orders published so far.
        events: The published events by topic.
    """

    def __init__(self, client: Client) -> None:
        self.start_ms: Final = int(time.time()) // 10 * 10_000
        self.elapsed_s = 0
        self.events: Final[dict[str, list[dict[str, Any]]]] = {"orders": [], "prices": []}
        self._client = client
        self._random = random.Random(1)  # noqa: S311 - sample data
        for topic in ("orders", "prices", "revenue"):
            client.topics().put(topic, partitions=PARTITIONS)
        self._publish_prices(0, PRICE_NOTICE_S)

    def advance(self, duration_s: int) -> None:
        """Publish the next ``duration_s`` seconds of events. Each second's orders are unordered."""
        self._publish_prices(self.elapsed_s + PRICE_NOTICE_S, duration_s)
        orders = [
            {
                "product": product,
                "quantity": self._random.randint(1, 5),
                "status": "paid" if self._random.random() < 0.8 else "cancelled",
                "time_ms": self.start_ms + second * 1000 + self._random.randrange(1500),
            }
            for second in range(self.elapsed_s, self.elapsed_s + duration_s)
            for product in PRODUCTS * 5
        ]
        self._publish("orders", orders)
        self.elapsed_s += duration_s

    def _publish_prices(self, first_s: int, duration_s: int) -> None:
        prices = [
            {
                "product": product,
                "unit_cents": self._random.randint(100, 999),
                "time_ms": self.start_ms + second * 1000,
            }
            for second in range(first_s, first_s + duration_s)
            for product in PRODUCTS
        ]
        self._publish("prices", prices)

    def _publish(self, topic: str, events: list[dict[str, Any]]) -> None:
        messages = [Outgoing(json=event, key=event["product"]) for event in events]
        self._client.publish_batch(topic, messages)
        self.events[topic] += events
