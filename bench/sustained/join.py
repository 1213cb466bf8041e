"""Compare the latency of synced publishes while a fourth node joins with that before it.

Three nodes are filled first. The join lasts from the new node's start until all four have their
share of the replicas and leaders. The copy rate is the new node's disk use divided by that time.
"""

import time
from concurrent.futures import ThreadPoolExecutor

from bench.peers.measure import Invalid, Sample, check, run_load
from bench.sustained.checks import check_count
from bench.sustained.idle_disk import wait_for_steady_syncs
from bench.sustained.meter import BOTH_CORES, Load, Run
from bench.sustained.probe import Intervals, Probe
from bench.sustained.sprawl_cluster import LARGE_QUOTA, Node, start_sprawl
from bench.sustained.topic import LATEST, Topic

NODES = 3
PARTITIONS = 48
STORED_BYTES = 10**10
FILL = Load(f"kafka-produce --connections {PARTITIONS} --batch 100 --window 100 --backoff 20", 1024)
FILL_STEP_MESSAGES = 480_000
# Reading the cluster's state is work for the nodes, so it is rare.
INTERVALS_PER_CHECK = 4
DEADLINE_S = 1200.0


def _count_stored(node: Node) -> int:
    return sum(Topic.find(node.kafka_port, NODES).offsets(LATEST))


def _fill(node: Node, count: int) -> None:
    """Store ``count`` messages in steps, because the load does not follow leaders that move."""
    while (stored := _count_stored(node)) < count:
        addresses = Topic.find(node.kafka_port, NODES).addresses
        command = FILL.command(addresses, "--random", stored, "--messages", FILL_STEP_MESSAGES)
        report = run_load(command)
        if Topic.find(node.kafka_port, NODES).addresses == addresses:
            check(report)


def _probe_until_settled(probe: Probe, first: Node, intervals: Intervals) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while not first.is_settled(NODES + 1):
        if time.monotonic() > deadline_s:
            raise Invalid(f"the join did not finish within {DEADLINE_S:g} s")
        intervals.reports += [probe.measure_interval() for _ in range(INTERVALS_PER_CHECK)]


def joining_and_before(run: Run) -> dict[str, Sample]:
    """Return the samples ``sprawl`` (during the join) and ``sprawl-before``."""
    before, joining = Intervals(), Intervals()
    with start_sprawl(run.directory, NODES, BOTH_CORES, LARGE_QUOTA) as cluster:
        first = cluster.nodes[0]
        cluster.create_topic(partitions=PARTITIONS)
        _fill(first, (STORED_BYTES if run.is_full else STORED_BYTES // 10) // FILL.size)
        first.request("PUT", "/v1/topics/probe", {"partitions": PARTITIONS})
        probe = Probe(first, cluster.servers, topic="probe")
        is_steady = wait_for_steady_syncs(run.directory)
        probe.measure_interval()
        while before.seconds < run.seconds:
            before.reports.append(probe.measure_interval())
        stored_count = _count_stored(first)
        settings = LARGE_QUOTA | {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{first.cluster_port}"}
        start_s = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            starting = pool.submit(Node, run.directory / "joining", BOTH_CORES, settings, ())
            while not starting.done():
                joining.reports.append(probe.measure_interval())
        new = starting.result()
        try:
            _probe_until_settled(probe, first, joining)
            rate = new.metrics()["disk_used_bytes"] / (time.monotonic() - start_s) / 1e6
            check_count(_count_stored(first), stored_count)
        finally:
            new.kill()
    return {
        "sprawl": joining.sample() | {"copy_mb_per_s": rate},
        "sprawl-before": before.sample() | {"disk_was_steady": int(is_steady)},
    }
