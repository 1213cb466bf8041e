"""Publish latency under recurring bursts, with and without forecasts.

Both clusters run side by side, so that changes in the machine's speed affect them equally. Followers
also store a burst, so moving leaders raises the saturation rate only a little. Each round therefore
measures that rate for both placements, and offers a peak load between the two.

Two partitions on different nodes take turns to add half of the steady load, for two minutes in
every five. The nodes train on a generated two-hour history. ``leader_share`` is the bursting node's
share of the load as a burst starts, which is ideally 0.33.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean

from bench.balancing.latency import SPEED, compare
from bench.balancing.load import MESSAGE_BYTES, TOPIC
from bench.balancing.nodes import Nodes, three_nodes
from sprawl._native import slot_of
from sprawl.cluster.load import work
from sprawl.predictor.storage import SLOTS
from tests.support.fakes.burst_loads import history_of

CORES = 0.16
MINUTE_S = 60 // SPEED
CALIBRATION_WARMUP_S = 2
CALIBRATION_S = 10
# One partition's share of the peak load, so that its leader should lead nothing else.
BURST_SHARE = 1 / 3
BURST_MINUTES = 2
INTERVAL_MINUTES = 5
BURSTS_COUNT = 2
HISTORY_MINUTES = 120


def bursts(_folder: Path) -> dict[str, float]:
    """Compare p99 with and without forecasts, when two partitions burst in turn."""
    with _two_clusters(balances=False) as clusters:
        asyncio.run(_saturation_rates(*clusters, CALIBRATION_WARMUP_S))
        unbalanced, balanced = asyncio.run(_saturation_rates(*clusters, CALIBRATION_S))
    with _two_clusters(balances=True) as clusters:
        figures = asyncio.run(_compare_variants(*clusters, fmean((unbalanced, balanced))))
    return figures | {"unbalanced_per_s": round(unbalanced), "balanced_per_s": round(balanced)}


@contextmanager
def _two_clusters(*, balances: bool) -> Iterator[tuple[Nodes, Nodes]]:
    with (
        three_nodes(CORES, SPEED, balances=balances, predicts=False) as base,
        three_nodes(CORES, SPEED, balances=balances, predicts=balances) as other,
    ):
        yield base, other


async def _saturation_rates(first: Nodes, second: Nodes, seconds: float) -> tuple[float, float]:
    """Return the highest peak load with and without steady load on the bursting node."""

    async def saturate(nodes: Nodes, steady_nodes: tuple[int, ...]) -> float:
        led, partitions = nodes.publisher.led, []
        rows = zip(*(led[at][1:] for at in steady_nodes), strict=False)
        for count, one in enumerate(one for row in rows for one in row):
            partitions.append(one)
            if len(partitions) * (1 - BURST_SHARE) < count + 0.5:
                partitions.append(led[1][0])
        return await nodes.publisher.saturate(partitions, seconds)

    return await asyncio.gather(saturate(first, (0, 1, 2)), saturate(second, (0, 2)))


async def _compare_variants(base: Nodes, other: Nodes, peak_per_s: float) -> dict[str, float]:
    first = int(time.time()) // MINUTE_S
    return compare(*await asyncio.gather(*(_run(one, peak_per_s, first) for one in (base, other))))


async def _run(nodes: Nodes, peak_per_s: float, first_minute: int) -> dict[str, float]:
    publisher = nodes.publisher
    hot = [led[0] for led in publisher.led[1:]]
    steady = {
        partition: (1 - BURST_SHARE) * peak_per_s / 3 / len(led[1:])
        for led in publisher.led
        for partition in led[1:]
    }
    # The first burst is the warm-up.
    start_s = (first_minute + INTERVAL_MINUTES) * MINUTE_S
    leader_shares: dict[float, float] = {}

    def bursting(minute: float) -> dict[int, float]:
        number, phase = divmod(int(minute) - first_minute, INTERVAL_MINUTES)
        is_bursting = phase >= INTERVAL_MINUTES - BURST_MINUTES
        return {hot[number % 2]: BURST_SHARE * peak_per_s} if is_bursting else {}

    def recorded(minute: int) -> dict[int, float]:
        rates = (steady | bursting(minute)).items()
        return {slot_of(TOPIC, one): work(count, count * MESSAGE_BYTES) for one, count in rates}

    def schedule(now_s: float) -> dict[int, float]:
        burst, number = (
            bursting(now_s // MINUTE_S),
            (now_s - start_s) // MINUTE_S // INTERVAL_MINUTES,
        )
        rates = steady | burst
        if burst and number >= 0 and number not in leader_shares:
            port = publisher.leader_port(*burst)
            led = sum(rate for one, rate in rates.items() if publisher.leader_port(one) == port)
            leader_shares[number] = led / peak_per_s
        return rates

    history = history_of(recorded, range(first_minute - HISTORY_MINUTES, first_minute))
    nodes.load_history({SLOTS: history.data()})
    await publisher.offer(schedule, start_s + BURSTS_COUNT * INTERVAL_MINUTES * MINUTE_S)
    during = publisher.summarize(
        lambda due_s: due_s >= start_s and bool(bursting(due_s // MINUTE_S))
    )
    return publisher.summarize(lambda due_s: due_s >= start_s) | {
        "burst_p99_ms": during["p99_ms"],
        "leader_share": fmean(leader_shares.values()),
    }
