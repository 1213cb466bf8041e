"""Publish to the leaders of a cluster, and measure what each message cost."""

import json
import subprocess
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import fmean
from typing import NamedTuple

from bench.peers.measure import Invalid, Sample, check, load_command
from bench.peers.process import on_core
from bench.scaling.nodes import Cluster, cpu_s
from bench.scaling.quota import Quota, throttled_shares

MESSAGE_BYTES = 1_024
WARMUP_S = 0.5
# The most constrained node must reach its quota in this share of the periods.
THROTTLED_MIN = 0.7
# The generators together may use this much of a core.
CLIENT_CORES_MAX = 0.5


class Workload(NamedTuple):
    """A topic, and the generator options for each of its leaders."""

    topic: str
    partitions: int
    options: str


class Run:
    """The rounds of one workload on one cluster."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._routes = cluster.create_topic(workload.topic, workload.partitions)
        self._written = cluster.counter("disk_commit_bytes")
        self._sent = cluster.peer_bytes()
        self._acknowledged = 0

    def measure(self, seconds: float, quotas: Sequence[Quota]) -> dict[str, float]:
        """Run one round, and return its rate and CPU use."""
        pids, began_s = self._cluster.pids, time.monotonic()
        before_s = sum(map(cpu_s, pids))
        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(self._publish, seconds)
            time.sleep(WARMUP_S)
            shares = throttled_shares(quotas, seconds)
            reports = load.result()
        elapsed_s, count = time.monotonic() - began_s, sum(report["total"] for report in reports)
        self._acknowledged += count
        sample = {
            "per_s": sum(report["rate"] for report in reports),
            "cpu_us": (sum(map(cpu_s, pids)) - before_s) * 1e6 / count,
            "client_cores": sum(report["generator_cpu_s"] for report in reports) / elapsed_s,
        }
        if shares:
            sample |= {"throttled_max": max(shares), "throttled_mean": fmean(shares)}
        return sample

    def finish(self) -> dict[str, float]:
        """Verify the stored count, and return the bytes written and sent per payload byte."""
        cluster, payload_bytes = self._cluster, self._acknowledged * MESSAGE_BYTES
        sent = cluster.peer_bytes() - self._sent
        cluster.check_count(self._workload.topic, self._acknowledged)
        pairs = zip(self._written, cluster.counter("disk_commit_bytes"), strict=True)
        written = [new - old for old, new in pairs]
        return {
            "copies_written": sum(written) / payload_bytes,
            "copies_sent": sent / payload_bytes,
            "busiest": max(written) / fmean(written),
        }

    def _publish(self, seconds: float) -> list[Sample]:
        topic, _, options = self._workload
        words = ["http-post", "--size", str(MESSAGE_BYTES), *options.split()]
        words += ["--path", f"/v1/topics/{topic}/messages?partition={{n}}"]
        with ExitStack() as stack, on_core(*self._cluster.client_cpus):
            generators = []
            for port, partitions in self._routes.items():
                numbers = ["--numbers", ",".join(map(str, partitions))]
                command = load_command([*words, *numbers], f"127.0.0.1:{port}", seconds)
                generator = subprocess.Popen(command, stdout=subprocess.PIPE)
                generators.append(stack.enter_context(generator))
            outputs = [generator.communicate()[0] for generator in generators]
        if any(generator.returncode for generator in generators):
            raise Invalid("a load generator failed")
        reports = [json.loads(output) for output in outputs]
        for report in reports:
            check(report)
        return reports


def check_limited_by_quota(sample: dict[str, float]) -> None:
    """Raise ``Invalid`` if something other than the nodes' CPU quota limited the rate."""
    if sample["throttled_max"] < THROTTLED_MIN:
        raise Invalid(f"no node used up its CPU quota; is the machine busy? {sample}")
    if sample["client_cores"] > CLIENT_CORES_MAX:
        raise Invalid(f"the load generators had too little headroom: {sample}")
