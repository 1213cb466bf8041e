"""``python -m bench.failover [failover] [planned-restart]``: measure publish downtime.

Three local nodes replicate every slot. ``CLIENTS`` clients publish sequentially and retry a failed
request on the next node. A lost or duplicated acknowledged message invalidates the run.

``failover`` kills (SIGKILL) and restarts the topic's leader ``KILLS`` times. It reports the longest
publish including retries, which is the p99 at this sample size, and the median time from a kill to
the next acknowledged publish.

``planned-restart`` stops (SIGTERM) and restarts each node ``TURNS`` times. It reports the longest
publish and the number of messages that needed more than one retry. Times are in seconds.
"""

import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, cycle
from pathlib import Path
from statistics import median
from typing import Any

from bench.nodes import (
    FAILOVER_TIMEOUT_S,
    NAMES,
    Node,
    is_in_sync,
    send_request,
    slots,
    three,
    until,
)
from bench.runner import Benchmark, run_benchmarks
from sprawl._native import slot_of

KILLS = 30
TOPIC = "/v1/topics/t/messages"
SLOT = slot_of("t", 0)
# Leadership is per slot, so the probe topic must hash to the same slot.
_PROBE = next(name for name in map("probe{}".format, count()) if slot_of(name, 0) == SLOT)
PROBE = f"/v1/topics/{_PROBE}/messages"
BETWEEN_S = 0.5
CLIENTS = 3
TURNS = 5


def topic_row(node: Node) -> dict[str, Any]:
    """Return the slot table row of the benchmark topic."""
    rows: list[dict[str, Any]] = []
    until(lambda: rows.extend(slots(node)) or rows)
    return next(row for row in rows if row["start"] <= SLOT < row["end"])


class Client:
    """Publishes sequentially, recording latency and attempt count in ``acknowledged``."""

    def __init__(self, nodes: Sequence[Node], name: int) -> None:
        self.acknowledged: dict[str, tuple[float, int]] = {}
        self.is_over = threading.Event()
        # Index of the last node that responded. Each client starts on a different node.
        self._at = name
        self._nodes = nodes
        self._name = name

    def run(self) -> None:
        """Publish until ``is_over`` is set."""
        for number in count():
            if self.is_over.is_set():
                return
            payload = f"{self._name}-{number}"
            began_s = time.monotonic()
            tries = 1
            while not self._publish(payload):
                self._at += 1
                tries += 1
                if tries > len(self._nodes):
                    # Every node failed; back off.
                    time.sleep(0.01)
            self.acknowledged[payload] = time.monotonic() - began_s, tries

    def _publish(self, payload: str) -> bool:
        port = self._nodes[self._at % len(self._nodes)].port
        return send_request(port, "POST", TOPIC, payload, payload, FAILOVER_TIMEOUT_S)[0] in {
            200,
            201,
        }


@contextmanager
def loaded(
    folder: Path, binary: str | None = None
) -> Iterator[tuple[dict[str, Node], dict[str, tuple[float, int]]]]:
    """Run three nodes under load, then check that acknowledged messages exist exactly once."""
    with three(folder, binary) as nodes, ThreadPoolExecutor(CLIENTS) as threads:
        clients = [Client(list(nodes.values()), name) for name in range(CLIENTS)]
        running = [threads.submit(client.run) for client in clients]
        taken: dict[str, tuple[float, int]] = {}
        try:
            yield nodes, taken
        finally:
            for client in clients:
                client.is_over.set()
        for client, ended in zip(clients, running, strict=True):
            ended.result()
            taken |= client.acknowledged
        found = read(nodes["two"], len(taken))
    if sorted(found) != sorted(taken):
        missing = len(taken.keys() - set(found))
        raise SystemExit(f"bench: {missing} of {len(taken)} acknowledged are missing")


def failover(folder: Path, kills: int = KILLS, binary: str | None = None) -> dict[str, float]:
    """Kill the leader ``kills`` times and measure publish downtime."""
    gaps = []
    with loaded(folder, binary) as (nodes, taken):
        for number in range(kills):
            # Let the clients publish between kills.
            time.sleep(BETWEEN_S)
            # The slot has no leader for a moment when it returns to its preferred one.
            while not (before := topic_row(nodes["one"]))["leader"]:
                time.sleep(0.01)
            leader = nodes[before["leader"]]
            others = [node for node in nodes.values() if node is not leader]
            killed_s = time.monotonic()
            leader.kill()
            for node in cycle(others):
                if send_request(node.port, "POST", PROBE, str(number))[0] == 201:
                    break
                time.sleep(0.01)
            gaps.append(time.monotonic() - killed_s)
            leader.reap()
            leader.start()
            until(lambda: all(is_in_sync(node) for node in nodes.values()))
            # A restarted node briefly reports its stale slot table.
            until(lambda: len({topic_row(node)["epoch"] for node in nodes.values()}) == 1)
            if topic_row(nodes["one"])["epoch"] == before["epoch"]:
                raise SystemExit(f"bench: {leader.name} was killed, and did not lead the topic")
    return {
        "value": max(*gaps, *(seconds for seconds, _ in taken.values())),
        "median_s": median(gaps),
        "kills": len(gaps),
        "tried_again": sum(tries > 1 for _, tries in taken.values()),
        "acknowledged": len(taken),
    }


def planned_restart(folder: Path) -> dict[str, float]:
    """Restart each node ``TURNS`` times and measure publish downtime."""
    with loaded(folder) as (nodes, taken):
        for node in TURNS * list(nodes.values()):
            node.stop()
            node.start()
            until(lambda: all(is_in_sync(one) for one in nodes.values()))
    return {
        "value": max(seconds for seconds, _ in taken.values()),
        "tried_again": sum(tries > 1 for _, tries in taken.values()),
        "tried_more_than_twice": sum(tries > 2 for _, tries in taken.values()),
        "restarts": TURNS * len(NAMES),
        "acknowledged": len(taken),
    }


def read(node: Node, messages: int) -> list[str]:
    """Read the topic's payloads from the start."""
    path = f"{TOPIC}?from=earliest&limit=1000"
    found: list[str] = []
    while len(found) < messages:
        status, response = send_request(node.port, "GET", path)
        data = json.loads(response) if status == 200 else {}
        page = data.get("messages")
        if not page:
            break
        found += [message["payload"] for message in page]
        path = f"{TOPIC}?from=cursor:{data['cursor']}&limit=1000"
    return found


FIGURES: dict[str, Benchmark] = {
    "failover": ("publishes resume after the leader was killed, p99", "s", failover),
    "planned-restart": (
        "longest publish during a rolling restart",
        "s",
        planned_restart,
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.failover", __doc__ or "", FIGURES))
