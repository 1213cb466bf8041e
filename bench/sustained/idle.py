"""Measure the CPU time of a cluster that has a topic but no traffic."""

import time

from bench.peers.measure import Sample
from bench.sustained.meter import BOTH_CORES, MIB, Run, anonymous_bytes, cpu_seconds
from bench.sustained.sprawl_cluster import start_sprawl
from bench.sustained.topic import PARTITIONS

# Lets the work that follows startup end, such as loading the forecast model.
SETTLE_S = 15.0


def measure(count: int, run: Run) -> Sample:
    """Return the mean CPU use of a node and its worker processes, in percent of a core."""
    with start_sprawl(run.directory, count, BOTH_CORES) as cluster:
        cluster.create_topic(partitions=PARTITIONS)
        time.sleep(SETTLE_S)
        before_s = [cpu_seconds([server]) for server in cluster.servers]
        time.sleep(run.seconds)
        percents = [
            100 * (cpu_seconds([server]) - used_s) / run.seconds
            for server, used_s in zip(cluster.servers, before_s, strict=True)
        ]
        percent = sum(percents) / count
        memory_mib = anonymous_bytes(cluster.servers) / count / MIB
    return {
        "value": percent,
        "idle_percent": percent,
        "busiest_percent": max(percents),
        "peak_mib": memory_mib,
    }
