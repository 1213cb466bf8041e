"""The throughput of two overloaded clusters side by side, with and without the predictor.

Timers are not shortened. The measurement covers two minutes of forecasts from a full history, and
the training of one resource model per cluster. Three nodes usually train 0.7 in that time.

The predictor's cost is nearly fixed, so its share of the quota is about seven times its share of a
core. Identical clusters can differ by over 10%, so also compare ``cpu_percent``. That is the share
of the predictor's worker and event loop tasks, without startup, cache effects and reads from the
worker.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

import psutil

from bench.balancing.nodes import Nodes, three_nodes
from bench.nodes import send_request
from bench.peers.measure import Invalid
from bench.predictor import history
from bench.scaling.nodes import cpu_s
from sprawl.limits import PREDICTOR_SLOT_MINUTES_COUNT, PREDICTOR_SLOTS_MAX
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.storage import SAMPLES, SLOTS
from tests.support.fakes.burst_loads import history_of

CORES = 0.14
PERIODIC_SLOTS = 8
# A starved worker is restarted in the first minute, and trains the slot models again in the second.
WARMUP_S = 135
LOAD_S = 120


def predictor_cost(_folder: Path) -> dict[str, float]:
    """Return the lost throughput, and the predictor's share of the CPU quota, in percent."""
    samples = history()
    with (
        three_nodes(CORES, 1, balances=False, predicts=False) as base,
        three_nodes(CORES, 1, balances=False, predicts=True) as other,
    ):
        now = int(time.time()) // 60
        slots = history_of(_slot_loads, range(now - PREDICTOR_SLOT_MINUTES_COUNT, now))
        other.load_history({SAMPLES: samples, SLOTS: slots.data()})
        ports = list(other.cluster.ports.values())
        asyncio.run(_measure(base, other, WARMUP_S, dict.fromkeys(ports, RESOURCES)))
        worker_before_s, loop_before_s = _children_cpu_s(other), other.predictor_cpu_s()
        base_rate, rate = asyncio.run(_measure(base, other, LOAD_S, {ports[0]: ["cpu"]}))
        worker_s = _children_cpu_s(other) - worker_before_s
        loop_s = other.predictor_cpu_s() - loop_before_s
    quota_s = len(ports) * CORES * LOAD_S
    return {
        "value": round(100 * (1 - rate / base_rate), 2),
        "per_s": round(rate),
        "base_per_s": round(base_rate),
        "cpu_percent": round(100 * (worker_s + loop_s) / quota_s, 2),
        "worker_percent": round(100 * worker_s / quota_s, 2),
        "event_loop_percent": round(100 * loop_s / quota_s, 2),
    }


def _slot_loads(minute: int) -> dict[int, float]:
    return {
        slot: 9_000.0 if slot < PERIODIC_SLOTS and (minute + slot) % 60 < 5 else 3_000.0
        for slot in range(PREDICTOR_SLOTS_MAX)
    }


def _children_cpu_s(nodes: Nodes) -> float:
    """Return the CPU time of the workers, including those that have exited."""
    return sum(
        sum(node.cpu_times()[2:4]) + sum(cpu_s(child.pid) for child in node.children())
        for node in map(psutil.Process, nodes.cluster.pids)
    )


async def _measure(
    base: Nodes, other: Nodes, seconds: float, training: Mapping[int, Iterable[str]]
) -> tuple[float, float]:
    """Return both throughputs, while each port in ``training`` trains its resources' models."""
    base_rate, rate, _ = await asyncio.gather(
        _overload(base, seconds),
        _overload(other, seconds),
        asyncio.gather(*(asyncio.to_thread(_train, *item) for item in training.items())),
    )
    return base_rate, rate


async def _overload(nodes: Nodes, seconds: float) -> float:
    partitions = [one for row in zip(*nodes.publisher.led, strict=False) for one in row]
    return await nodes.publisher.saturate(partitions, seconds)


def _train(port: int, resources: Iterable[str]) -> None:
    for resource in resources:
        status, body = send_request(
            port, "POST", "/ai/train", f'{{"resource":"{resource}"}}', timeout_s=LOAD_S
        )
        if status != 200:
            raise Invalid(f"training failed with status {status}: {body!r}")
