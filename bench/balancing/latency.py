"""Publish latency under skewed and bursty loads. The variants run one after the other.

Loads are fractions of the rate that saturates one leader, which is measured first.
"""

import asyncio
import time
from pathlib import Path
from statistics import median

from bench.balancing.load import MESSAGE_BYTES, TOPIC
from bench.balancing.nodes import Nodes, three_nodes
from sprawl._native import slot_of
from sprawl.cluster.load import work
from sprawl.predictor.storage import SLOTS
from tests.support.fakes.burst_loads import history_of

CORES = 0.25
SPEED = 12
MINUTE_S = 60 // SPEED
CALIBRATION_S = 4
CALIBRATION_ROUNDS = 5

SKEWED_LOAD = 1.1
SKEW_WARMUP_S = 15
SKEW_S = 20

# The steady load is that of all three nodes together.
STEADY_LOAD = 0.9
BURST_LOAD = 0.6
BURST_MINUTES = 2
INTERVAL_MINUTES = 5
BURSTS_COUNT = 4
HISTORY_MINUTES = 120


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
    return _compare(rate, *results)


def bursts(_folder: Path) -> dict[str, float]:
    """Compare p99 with and without forecasts, when two partitions burst in turn."""
    rate, results = saturation_rate(), []
    for predicts in (False, True):
        with three_nodes(CORES, SPEED, balances=True, predicts=predicts) as nodes:
            results.append(_run_bursts(nodes, rate))
    return _compare(rate, *results)


def _run_skew(nodes: Nodes, rate: float) -> dict[str, float]:
    publisher, start_s = nodes.publisher, time.time() + SKEW_WARMUP_S
    rates = dict.fromkeys(publisher.led[1], SKEWED_LOAD * rate / len(publisher.led[1]))
    asyncio.run(publisher.offer(lambda _: rates, start_s + SKEW_S))
    return publisher.summarize(lambda due_s: due_s >= start_s)


def _run_bursts(nodes: Nodes, rate: float) -> dict[str, float]:
    publisher, first = nodes.publisher, int(time.time()) // MINUTE_S
    hot = [led[0] for led in publisher.led[1:]]
    steady = {
        partition: STEADY_LOAD * rate / 3 / len(led[1:])
        for led in publisher.led
        for partition in led[1:]
    }

    def bursting(minute: float) -> dict[int, float]:
        number, phase = divmod(int(minute) - first, INTERVAL_MINUTES)
        is_bursting = phase >= INTERVAL_MINUTES - BURST_MINUTES
        return {hot[number % 2]: BURST_LOAD * rate} if is_bursting else {}

    def recorded(minute: int) -> dict[int, float]:
        rates = (steady | bursting(minute)).items()
        return {slot_of(TOPIC, one): work(count, count * MESSAGE_BYTES) for one, count in rates}

    nodes.load_history({SLOTS: history_of(recorded, range(first - HISTORY_MINUTES, first)).data()})
    # The first burst is the warm-up.
    start_s = (first + INTERVAL_MINUTES) * MINUTE_S
    end_s = start_s + BURSTS_COUNT * INTERVAL_MINUTES * MINUTE_S
    asyncio.run(publisher.offer(lambda now_s: steady | bursting(now_s // MINUTE_S), end_s))
    during = publisher.summarize(
        lambda due_s: due_s >= start_s and bool(bursting(due_s // MINUTE_S))
    )
    return publisher.summarize(lambda due_s: due_s >= start_s) | {"burst_p99_ms": during["p99_ms"]}


def _compare(rate: float, base: dict[str, float], other: dict[str, float]) -> dict[str, float]:
    figures = {"value": other["p99_ms"] / base["p99_ms"], "saturation_per_s": rate, **other}
    figures |= {f"base_{key}": value for key, value in base.items()}
    return {key: round(value, 3) for key, value in figures.items()}
