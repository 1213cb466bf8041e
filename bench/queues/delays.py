"""Delivery of 300,000 jobs of 1 KB, each delayed by a random 30 to 60 s.

The consumer runs from the start. A job's lateness counts from the start of its publish request plus
its delay. The rate runs from the first delivery to the last, so the due times limit it.

In ``delays-lateness``, ``value`` is the worst lateness. ``cpu_us_each`` covers the time from the
first delivery on.

``delays-rate`` compares JavaScript workers under the conditions of ``bench.jobs``: a concurrency of
eight, and BullMQ on Redis with ``appendfsync always``. Its ``cpu_us_each`` includes publishing. If
BullMQ reaches the time limit, its figures are those of the jobs that have ``arrived`` by then.
"""

import json
import random
import shutil
import subprocess
import time
from array import array
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat
from pathlib import Path
from typing import Final

from bench.nodes import node
from bench.peers.measure import Invalid, Missing
from bench.peers.process import Server
from bench.peers.systems import ROOT, redis_aof
from bench.queues.queue import BATCH_SIZE, Queue, open_queue
from bench.queues.workload import LARGE_BYTES, STALL_S, Workload
from tests.support.ports import free_port

JOBS: Final = 300_000
DELAY_S_MIN: Final = 30
DELAY_S_MAX: Final = 60
_WORKER: Final = Path(__file__).parent / "delayed_worker.mjs"


def _publish(queue: Queue, workload: Workload, due_s: array[float]) -> None:
    """Publish the jobs, and append each one's due time to ``due_s`` beforehand."""
    count, uniform = workload.count(JOBS), random.Random(0).uniform
    bounds_s = workload.shrink(DELAY_S_MIN), workload.shrink(DELAY_S_MAX)
    for first in range(0, count, BATCH_SIZE):
        delays_s = [round(uniform(*bounds_s), 3) for _ in range(min(BATCH_SIZE, count - first))]
        now_s = time.time()
        due_s.extend(now_s + delay_s for delay_s in delays_s)
        queue.publish(repeat(None), LARGE_BYTES, delays_s)


def measure_lateness(workload: Workload, folder: Path) -> dict[str, float]:
    """Consume delayed jobs over HTTP, and measure how late they arrive."""
    count, due_s = workload.count(JOBS), array("d")
    lateness_s: list[float] = []
    began_s = before_s = 0.0
    with open_queue(folder / "node", workload) as queue, ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(_publish, queue, workload, due_s)
        try:
            for jobs in queue.consume(count, stall_s=workload.shrink(DELAY_S_MAX) + STALL_S):
                now_s = time.time()
                if not lateness_s:
                    began_s, before_s = now_s, queue.cpu_s()
                lateness_s += [now_s - due_s[job.number] for job in jobs]
        finally:
            publishing.result()
        elapsed_s, used_s = time.time() - began_s, queue.cpu_s() - before_s
        queue.verify()
    lateness_s.sort()
    if lateness_s[0] < 0:
        raise Invalid(f"a job arrived {-lateness_s[0]:.3f} s early")
    return {
        "value": lateness_s[-1],
        "median_lateness_s": lateness_s[count // 2],
        "jobs_per_s": count / elapsed_s,
        "cpu_us_each": used_s / count * 1e6,
    }


def _run_worker(workload: Workload, system: str, server: Server, port: int) -> dict[str, float]:
    count = workload.count(JOBS)
    plan = {
        "system": system,
        "port": port,
        "count": count,
        "sizeBytes": LARGE_BYTES,
        "batchSize": BATCH_SIZE,
        "delayMinS": workload.shrink(DELAY_S_MIN),
        "delayMaxS": workload.shrink(DELAY_S_MAX),
        "stallS": workload.shrink(DELAY_S_MAX) + STALL_S,
        "timeLimitS": workload.time_limit_s,
    }
    before = server.cpu()
    command = ["node", str(_WORKER), json.dumps(plan)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Invalid(f"{system}: {done.stderr[-2000:].strip()}")
    used = server.cpu().since(before)
    sample: dict[str, float] = json.loads(done.stdout)
    return sample | {"cpu_us_each": (used.user_s + used.system_s) / sample["arrived"] * 1e6}


def measure_sprawl_worker(workload: Workload, folder: Path) -> dict[str, float]:
    """Run the jobs through the JavaScript client's worker."""
    if not (ROOT / "clients/js/dist").exists():
        raise Missing("the JavaScript client is not built; run scripts/bench-peers.sh")
    with node(folder, workload.memory_bytes) as (server, port):
        return _run_worker(workload, "sprawl", server, port)


def measure_bullmq_worker(workload: Workload, folder: Path) -> dict[str, float]:
    """Run the jobs through a BullMQ worker."""
    binary, port = shutil.which("redis-server"), free_port()
    if binary is None or not (ROOT / "build/bench-venv/js").exists():
        raise Missing("Redis or BullMQ is not installed; run scripts/bench-peers.sh")
    with Server(redis_aof("always")(binary, folder, port), folder, 0) as server:
        return _run_worker(workload, "bullmq", server, port)
