"""``python -m bench.capacity [name …]``: compare ``/v1/capacity`` with what then happens.

Each row runs one node on tmpfs with the CPU quota of ``bench.scaling``'s single node, which needs
write access to cgroups. Each of 64 clients has one request in flight. A job is a publish, a pull
and an ack.
"""

import json
import math
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from bench.capacity.load import BATCHES, JOBS, SINGLE, TOPIC, DiskFullError, Workload, run_load
from bench.nodes import send_request
from bench.peers.measure import Invalid
from bench.runner import Benchmark, run_benchmarks
from bench.scaling.load import THROTTLED_MIN
from bench.scaling.nodes import CORES, REQUEST_S, Cluster, Shape, get
from bench.scaling.quota import Quota, cpu_quota, throttled_shares
from sprawl.limits import CAPACITY_SUSTAINED_S, MIB

QUOTA_CORES = 0.25
SATURATION_S = 10
# The estimate covers the last minute.
ESTIMATE_S = 70
ADVICE_S_MAX = 600
LIGHT_PER_S = 6_000
BOUNDED = {"bytes": 32 * MIB}
# The light load fills this disk in about 150 s.
SMALL_DISK = Shape(1, flags=("-diskMaxSize=256MiB", "-memoryMaxSize=32MiB"))
DISK_RUN_S = 200
ONE_NODE = Shape(1)
IDLE_S = 5
NEIGHBOURS = 3
SPIN = ("taskset", "-c", str(CORES[0]), sys.executable, "-c", "while 1: pass")


@contextmanager
def started_node(retention: dict[str, int], shape: Shape = ONE_NODE) -> Iterator[tuple[int, int]]:
    """Start a node with one topic, and yield its port and process id."""
    with TemporaryDirectory(prefix="sprawl-bench-", dir="/dev/shm") as folder, ExitStack() as stack:
        cluster = Cluster(stack, Path(folder), shape)
        cluster.wait()
        (port,) = cluster.ports.values()
        _put(port, f"topics/{TOPIC}", {"retention": retention})
        yield port, cluster.pids[0]


@contextmanager
def limited_node(*, is_host_busy: bool) -> Iterator[tuple[int, Quota | None]]:
    """Start a node that gets a part of a core, because of a quota or of competing processes."""
    shape = Shape(1, cpus=CORES[:1]) if is_host_busy else ONE_NODE
    with started_node(BOUNDED, shape) as (port, pid), ExitStack() as stack:
        for _ in range(NEIGHBOURS if is_host_busy else 0):
            # The scheduler may share a CPU equally among sessions, not processes.
            stack.callback(stack.enter_context(subprocess.Popen(SPIN, start_new_session=True)).kill)
        quota = None if is_host_busy else stack.enter_context(cpu_quota(pid, QUOTA_CORES))
        time.sleep(IDLE_S)
        yield port, quota


def saturation_error(
    _folder: Path, workload: Workload, share: float = 1 / 3, *, is_host_busy: bool = False
) -> dict[str, float]:
    """Compare the rate predicted at ``share`` of saturation with that measured before and after."""
    with limited_node(is_host_busy=is_host_busy) as (port, quota):
        # Fill the memory tier, because its first use costs page faults.
        run_load(port, BATCHES, SATURATION_S)
        if workload is JOBS:
            _put(port, f"subscriptions/{TOPIC}", {"topics": [TOPIC], "from": "latest"})
        before = _saturation_rate(port, workload, quota)
        run_load(port, workload, ESTIMATE_S, before * share)
        if (predicted := get(port, "/v1/capacity")["saturation_per_s"]) is None:
            raise Invalid(f"the node reported no limit at {share:.0%} of saturation")
        after = _saturation_rate(port, workload, quota)
    return {
        "value": _error_percent(predicted["value"], fmean((before, after))),
        "predicted_per_s": predicted["value"],
        "low_per_s": predicted["low"],
        "high_per_s": predicted["high"] or math.inf,
        "before_per_s": round(before),
        "after_per_s": round(after),
    }


def low_load_error(folder: Path) -> dict[str, float]:
    """Return the factor by which the prediction at 5% of saturation is too high or too low."""
    found = saturation_error(folder, SINGLE, 0.05)
    ratio = found["predicted_per_s"] / fmean((found["before_per_s"], found["after_per_s"]))
    return found | {"value": round(max(ratio, 1 / ratio), 2)}


def light_load_advice(_folder: Path) -> dict[str, float]:
    """Count the reports with a limit or more nodes for 100 times a load of four messages a second."""
    count = 0
    with started_node(BOUNDED) as (port, _):
        for _ in range(ESTIMATE_S // 10):
            run_load(port, SINGLE, 10, 4)
            report = get(port, "/v1/capacity?growth=100")
            count += report["saturation_per_s"] is not None or report["recommended_nodes"] > 1
    return {"value": count}


def disk_error(_folder: Path) -> dict[str, float]:
    """Compare the time predicted at half full with the time until the first 507."""
    with (
        started_node({}, SMALL_DISK) as (port, pid),
        cpu_quota(pid, QUOTA_CORES),
        ThreadPoolExecutor() as pool,
    ):
        load = pool.submit(run_load, port, BATCHES, DISK_RUN_S, LIGHT_PER_S)
        while (disk := _resource(port, "disk"))["used_percent"]["value"] < 50 and not load.done():
            time.sleep(1)
        half_s, is_warned = time.monotonic(), _has_disk_warning(port)
        if not isinstance(load.exception(), DiskFullError):
            raise Invalid(f"the disk did not fill: {load.exception()}")
        measured_s, predicted_s = time.monotonic() - half_s, disk["full_in_s"]["value"]
    return {
        "value": _error_percent(predicted_s, measured_s),
        "predicted_s": predicted_s,
        "measured_s": round(measured_s, 1),
        "warned": int(is_warned),
    }


def retention_warnings(_folder: Path) -> dict[str, float]:
    """Count the polls that predict a full disk, which retention keeps about two thirds full."""
    warnings, highest = 0, 0.0
    with (
        started_node({"age_s": 100}, SMALL_DISK) as (port, pid),
        cpu_quota(pid, QUOTA_CORES),
        ThreadPoolExecutor() as pool,
    ):
        load = pool.submit(run_load, port, BATCHES, DISK_RUN_S, LIGHT_PER_S)
        while not load.done():
            disk = _resource(port, "disk")
            warnings += disk["full_in_s"] is not None or _has_disk_warning(port)
            highest = max(highest, disk["used_percent"]["value"])
            time.sleep(2)
        load.result()
    return {"value": warnings, "highest_percent": highest}


def busy_host_advice(_folder: Path) -> dict[str, float]:
    """Count scale-up advice for a light load. There is no quota, which would hide the host."""
    cpu, count = CORES[0], 0
    # The neighbour takes only the CPU time that nothing else wants.
    spin = ["chrt", "--idle", "0", *SPIN]
    with started_node(BOUNDED, Shape(1, cpus=(cpu,))) as (port, _), ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(spin)).kill)
        for _ in range(CAPACITY_SUSTAINED_S // 10 + 1):
            run_load(port, BATCHES, 10, LIGHT_PER_S)
            count += get(port, "/v1/capacity")["recommended_nodes"] > 1
        advice = get(port, "/ai/recommendations")["recommendations"]
        return {
            "value": count + sum(one["recommendation"] == "scale_up" for one in advice),
            "host_cpu_percent": get(port, "/ai")["current_metrics"]["cpu"],
            "saturation_percent": _resource(port, "cpu")["used_percent"]["value"],
        }


def time_to_advice(_folder: Path, workload: Workload) -> dict[str, float]:
    """Saturate a new node until it recommends more nodes, or the time is up."""
    with started_node(BOUNDED) as (port, pid), cpu_quota(pid, QUOTA_CORES):
        if workload is JOBS:
            _put(port, f"subscriptions/{TOPIC}", {"topics": [TOPIC]})
        began_s, nodes = time.monotonic(), 1
        while nodes == 1 and time.monotonic() - began_s <= ADVICE_S_MAX:
            run_load(port, workload, 10)
            nodes = get(port, "/v1/capacity")["recommended_nodes"]
        return {
            "value": round(time.monotonic() - began_s),
            "recommended_nodes": nodes,
            "saturation_percent": _resource(port, "cpu")["used_percent"]["value"],
        }


def _saturation_rate(port: int, workload: Workload, quota: Quota | None) -> float:
    if quota is None:
        return run_load(port, workload, SATURATION_S)
    with ThreadPoolExecutor() as pool:
        shares = pool.submit(throttled_shares, [quota], SATURATION_S)
        rate = run_load(port, workload, SATURATION_S)
    if shares.result()[0] < THROTTLED_MIN:
        raise Invalid("the node did not use up its CPU quota; is the machine busy?")
    return rate


def _put(port: int, path: str, body: object) -> None:
    status, response = send_request(
        port, "PUT", f"/v1/{path}", json.dumps(body), timeout_s=REQUEST_S
    )
    if status not in {200, 201}:
        raise Invalid(f"PUT {path} failed: {response!r}")


def _resource(port: int, name: str) -> Any:
    return next(one for one in get(port, "/v1/capacity")["resources"] if one["resource"] == name)


def _has_disk_warning(port: int) -> bool:
    return any(one["code"] == "disk_filling" for one in get(port, "/health")["problems"])


def _error_percent(predicted: float, measured: float) -> float:
    return round(100 * abs(predicted / measured - 1), 1)


FIGURES: dict[str, Benchmark] = {
    "capacity-single": (
        "saturation rate, single publishes",
        "% error",
        partial(saturation_error, workload=SINGLE),
    ),
    "capacity-batch": (
        "saturation rate, batches",
        "% error",
        partial(saturation_error, workload=BATCHES),
    ),
    "capacity-jobs": ("saturation rate, jobs", "% error", partial(saturation_error, workload=JOBS)),
    "capacity-contended": (
        "saturation rate on a busy host",
        "% error",
        partial(saturation_error, workload=SINGLE, is_host_busy=True),
    ),
    "capacity-low-load": ("saturation rate, predicted at 5% of it", "× error", low_load_error),
    "capacity-light-load": ("a load that is too light to tell", "estimates", light_load_advice),
    "capacity-disk": ("time until the disk is full", "% error", disk_error),
    "capacity-retention": ("a disk that retention levels off", "warnings", retention_warnings),
    "capacity-busy-host": ("a light load on a busy host", "scale-ups", busy_host_advice),
    "capacity-saturated": (
        "time to scale-up advice, single publishes",
        "s",
        partial(time_to_advice, workload=SINGLE),
    ),
    "capacity-saturated-jobs": (
        "time to scale-up advice, jobs",
        "s",
        partial(time_to_advice, workload=JOBS),
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.capacity", __doc__ or "", FIGURES, uses_load_generator=False))
