"""Publish latency under a skewed load. The variants run one after the other.

Loads are fractions of the rate that saturates one leader, which is measured first.

One node's partitions get 1.1 times that rate. Without balancing the backlog keeps growing, so the
ratio depends on the duration of the measurement.
"""

import asyncio
import time
from pathlib import Path
from statistics import median

from bench.balancing.nodes import Nodes, three_nodes

CORES = 0.25
SPEED = 12
CALIBRATION_S = 4
CALIBRATION_ROUNDS = 5

SKEWED_LOAD = 1.1
SKEW_WARMUP_S = 15
SKEW_S = 20


def saturation_rate() -> float:
    """Return the messages per second that one leader of three can take."""
    with three_nodes(CORES, SPEED, balances=False, predicts=False) as (_, publisher, _):
        return median(
            asyncio.run(publisher.saturate(publisher.led[1], CALIBRATION_S))
            for _ in range(CALIBRATION_ROUNDS)
        )


def skew(_folder: Path) -> dict[str, float]:
    """Compare p99 with and without balancing, when one node leads all of the busy partitions."""
    rate, results = saturation_rate(), []
    for balances in (False, True):
        with three_nodes(CORES, SPEED, balances=balances, predicts=False) as nodes:
            results.append(_run_skew(nodes, rate))
    return compare(*results) | {"saturation_per_s": rate}


def _run_skew(nodes: Nodes, rate: float) -> dict[str, float]:
    publisher, start_s = nodes.publisher, time.time() + SKEW_WARMUP_S
    rates = dict.fromkeys(publisher.led[1], SKEWED_LOAD * rate / len(publisher.led[1]))
    asyncio.run(publisher.offer(lambda _: rates, start_s + SKEW_S))
    return publisher.summarize(lambda due_s: due_s >= start_s)


def compare(base: dict[str, float], other: dict[str, float]) -> dict[str, float]:
    """Return the ratio of two variants' p99, and the figures of both."""
    figures = {"value": other["p99_ms"] / base["p99_ms"], **other}
    figures |= {f"base_{key}": value for key, value in base.items()}
    return {key: round(value, 3) for key, value in figures.items()}
