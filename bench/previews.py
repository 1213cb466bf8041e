"""The time of a preview on a topic with ten million messages, against one with ten thousand.

    python -m bench.previews --messages 10000000

Each topic has its own node, one partition, a subscription that has read nothing, and batches of 1,000
messages of 100 bytes. Each change would remove or skip about half of the topic. The two nodes take
turns, and a figure is the median response time of its dry runs.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any, Final

import httpx

from tests.support.api.tiers import to_disk
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess

TOPIC: Final = "/v1/topics/orders"
SUBSCRIPTION: Final = "/v1/subscriptions/billing"
SMALL_COUNT: Final = 10_000
BATCH_COUNT: Final = 1_000
ROUNDS: Final = 41
RATIO_MAX: Final = 2
# The pause between the two halves of a topic, which an age in whole seconds falls into.
PAUSE_S: Final = 3

Request = tuple[str, str, dict[str, Any] | None]


class Topic:
    """A filled topic, and a connection to its node."""

    def __init__(self, node: NodeProcess, count: int) -> None:
        self.node, self.count = node, count
        self.http = httpx.Client(base_url=node.url, timeout=60)
        self.http.put(TOPIC, json={}).raise_for_status()
        self.http.put(SUBSCRIPTION, json={"topics": ["orders"]}).raise_for_status()
        self._publish(count // 2)
        self.middle_s = time.monotonic() + PAUSE_S / 2
        time.sleep(PAUSE_S)
        self._publish(count // 2)
        self.size = self.http.get(TOPIC).json()["bytes"]

    def _publish(self, count: int) -> None:
        batch = f"{json.dumps({'payload': 'x' * 100})}\n".encode() * BATCH_COUNT
        headers = {"Content-Type": "application/x-ndjson"}
        for _ in range(count // BATCH_COUNT):
            self.http.post(f"{TOPIC}/messages", content=batch, headers=headers).raise_for_status()

    def changes(self) -> dict[str, Request]:
        """Return the requests to preview, by name."""
        half, age_s = self.count // 2, round(time.monotonic() - self.middle_s)
        return {
            "Count limit": ("PUT", TOPIC, {"retention": {"count": half}}),
            "Size limit": ("PUT", TOPIC, {"retention": {"bytes": self.size // 2}}),
            "Age limit": ("PUT", TOPIC, {"retention": {"age_s": age_s}}),
            "Purge": ("POST", f"{TOPIC}:purge", {"below": [half]}),
            "Seek": ("POST", f"{SUBSCRIPTION}:seek", {"from": f"offset:{half}"}),
            "Delete the subscription": ("DELETE", SUBSCRIPTION, None),
        }

    def preview_ms(self, name: str) -> float:
        """Send a dry run, and return its response time."""
        method, path, body = self.changes()[name]
        started_s = time.perf_counter()
        response = self.http.request(method, f"{path}?dry_run=true", json=body)
        elapsed_s = time.perf_counter() - started_s
        assert response.json()["effects"][0]["messages"], response.text
        return 1000 * elapsed_s


def measure(tier: str, small: Topic, large: Topic) -> Iterator[float]:
    """Print a row for each change, and yield its ratio."""
    for name in small.changes():
        rounds = [(small.preview_ms(name), large.preview_ms(name)) for _ in range(ROUNDS)]
        small_ms, large_ms = map(median, zip(*rounds, strict=True))
        print(f"| {tier} | {name} | {small_ms:.2f} | {large_ms:.2f} | {large_ms / small_ms:.2f} |")
        yield large_ms / small_ms


def main() -> int:
    """Run the benchmark. Return 1 if it misses the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=10_000_000)
    counts = SMALL_COUNT, parser.parse_args().messages
    print("| Tier | Change | Small, ms | Large, ms | Ratio |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder, closing(Nodes(Path(folder))) as nodes:
        topics = []
        for name, count in zip(("small", "large"), counts, strict=True):
            (objects := Path(folder, f"{name}-objects")).mkdir()
            topics.append(Topic(nodes.start(name, **settings_of(objects)), count))
        ratios = list(measure("As written", *topics))
        for tier, move in (("Disk", to_disk), ("Bucket", to_cloud)):
            for one in topics:
                move(one.node, "orders")
            ratios += measure(tier, *topics)
    return int(max(ratios) > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
