"""Compare the latency of synced publishes during a move to the cloud tier with that at rest.

Each cycle fills a second topic, moves it to a local MinIO, and then rests for as long as the move
took. The open-loop load runs in short intervals, whose latencies are pooled for each side. An
interval counts as part of the move only if windows still await upload at its end.

A requested move runs at full speed. Otherwise the windows are uploaded by age, which is paced.

MinIO stands for a remote service. It stays off the load generator's CPU, and runs at idle priority
so that it does not delay the node on the CPU that they share.
"""

import os
import time

from bench.cloud import DEADLINE_S, minio
from bench.peers.measure import Invalid, Sample, check, run_load
from bench.sustained.checks import check_count, check_retention
from bench.sustained.meter import (
    BOTH_CORES,
    MIB,
    ONE_CORE,
    Load,
    Run,
)
from bench.sustained.probe import INTERVAL_S, PROBE, Intervals, Probe
from bench.sustained.sprawl_cluster import Node, start_sprawl
from bench.sustained.topic import EARLIEST, LATEST

FILL = Load("http-post --topic bulk --form binary --batch 100 --connections 4 --pipeline 4", 1024)
BACKLOG_BYTES = 768 * MIB
RETAINED_MESSAGES = 10_000
# Lets the node finish the deletions that follow a move.
SETTLE_S = 1.0
# Longer than it takes to fill a backlog.
UPLOAD_AGE_S = 4
# Small enough to be uploaded before pacing ends.
AGED_BACKLOG_BYTES = 192 * MIB
# With autogroups, a process's priority counts only within its session, so that is lowered too.
_IDLE_SCRIPT = '[ ! -e /proc/self/autogroup ] || echo 19 >/proc/self/autogroup; chrt --idle 0 "$@"'
IDLE_PRIORITY = ("setsid", "--wait", "sh", "-c", _IDLE_SCRIPT, "sh")


def _sealed_windows(metrics: dict[str, float]) -> float:
    return metrics["disk_windows"] + metrics["disk_windows_dropped_total"]


class Mover:
    """Runs the cycles on one node."""

    def __init__(self, node: Node, backlog_bytes: int, *, is_requested: bool) -> None:
        self.moving, self.resting = Intervals(), Intervals()
        self.probe = Probe(node, [node.server])
        self.move_s = 0.0
        self._backlog_bytes = backlog_bytes
        self._is_requested = is_requested
        self._filled = 0
        self._node = node
        self._addresses = [f"127.0.0.1:{node.port}"]

    def cycle(self) -> None:
        """Fill a backlog, probe while it moves, and probe equally long at rest."""
        count = self._backlog_bytes // FILL.size
        due_s = time.monotonic() + UPLOAD_AGE_S
        fill = run_load(
            FILL.command(self._addresses, "--random", self._filled, "--messages", count)
        )
        check(fill)
        self._filled += fill["sent"]
        os.sync()
        tier = "cloud" if self._is_requested else "disk"
        self._node.request("POST", "/store/tiers", {"topic": "bulk", "tier": tier})
        windows_count = _sealed_windows(self._node.metrics())
        if not self._is_requested:
            time.sleep(max(0, due_s - time.monotonic()))
        start_s, before = time.monotonic(), len(self.moving.reports)
        while True:
            report = self.probe.measure_interval()
            metrics = self._node.metrics()
            # Windows that were sealed during the move stay in memory, and are not part of it.
            if metrics["cloud_waiting_windows"] <= max(0, _sealed_windows(metrics) - windows_count):
                break
            if time.monotonic() - start_s > DEADLINE_S:
                raise Invalid(f"the move did not finish within {DEADLINE_S} s")
            self.moving.reports.append(report)
        self.move_s += time.monotonic() - start_s
        if len(self.moving.reports) == before:
            raise Invalid(f"the move took less than one interval of {INTERVAL_S} s")
        time.sleep(SETTLE_S)
        while self.resting.seconds < self.moving.seconds:
            self.resting.reports.append(self.probe.measure_interval())


def moving_and_resting(run: Run, *, is_requested: bool) -> dict[str, Sample]:
    """Return the samples ``sprawl`` (during moves) and ``sprawl-idle`` (between them)."""
    backlog_bytes = BACKLOG_BYTES if run.is_full else BACKLOG_BYTES // 2
    with minio(cores=ONE_CORE, wrapper=IDLE_PRIORITY) as settings:
        del settings["SPRAWL_STORAGE_CLOUD_UPLOAD_RATE"]
        if not is_requested:
            backlog_bytes = AGED_BACKLOG_BYTES
            settings["SPRAWL_STORAGE_DISK_TO_CLOUD_AGE"] = str(UPLOAD_AGE_S)
        with start_sprawl(run.directory, 1, BOTH_CORES, settings) as cluster:
            [node] = cluster.nodes
            topic = cluster.create_topic(durability="disk", retention={"count": RETAINED_MESSAGES})
            # Retention deletes each backlog once the next one is written.
            node.request("PUT", "/v1/topics/bulk", {"retention": {"bytes": backlog_bytes}})
            mover = Mover(node, backlog_bytes, is_requested=is_requested)
            mover.probe.measure_interval()
            while mover.moving.seconds < run.seconds:
                mover.cycle()
            stored = check_retention(
                run, sum(topic.offsets(EARLIEST)), cluster.has_reclaimed_space()
            )
            check_count(sum(topic.offsets(LATEST)), mover.probe.published)
            stored["verified"] = topic.read_back(PROBE.size, mover.probe.published)
            uploaded_bytes = node.metrics()["cloud_uploaded_bytes_total"]
    upload = {"upload_mb_per_s": uploaded_bytes / mover.move_s / 1e6}
    return {
        "sprawl": mover.moving.sample() | stored | upload,
        "sprawl-idle": mover.resting.sample() | stored,
    }
