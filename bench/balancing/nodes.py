"""Start three nodes under CPU quotas, with the balancing timers and history of a benchmark."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from bench.balancing.load import GROUP, TOPIC, Publisher
from bench.nodes import until
from bench.peers.measure import Invalid
from bench.peers.systems import ROOT
from bench.scaling.nodes import REQUEST_S, Cluster, Shape, get
from bench.scaling.quota import cpu_quota
from tests.support.nodes.variants import balancing


class Nodes(NamedTuple):
    """A running cluster and its publisher."""

    cluster: Cluster
    publisher: Publisher
    folder: Path

    def load_history(self, files: dict[str, bytes]) -> None:
        """Give every node these predictor files."""
        for number, pid in enumerate(self.cluster.pids):
            balancing.load_history(pid, self.folder / f"n{number}" / "data", files)

    def predictor_cpu_s(self) -> float:
        """Return the predictor's total CPU time on the event loops. Call ``load_history`` first."""
        reports = [
            balancing.request_cpu_report(pid, self.folder / f"n{number}" / "data")
            for number, pid in enumerate(self.cluster.pids)
        ]
        until(lambda: all(report.exists() for report in reports), REQUEST_S)
        return sum(float(report.read_text()) for report in reports)


@contextmanager
def three_nodes(cores: float, speed: int, *, balances: bool, predicts: bool) -> Iterator[Nodes]:
    """Start the nodes. Each shares its quota of ``cores`` with its predictor's worker process."""
    settings = {
        "PYTHONPATH": str(ROOT),
        "BALANCING_SPEED": str(speed),
        "BALANCING_DISABLED": "" if balances else "1",
        "SPRAWL_ENABLE_AI": str(predicts).lower(),
    }
    with ExitStack() as stack:
        folder = Path(
            stack.enter_context(TemporaryDirectory(prefix="sprawl-bench-", dir="/dev/shm"))
        )
        program = (sys.executable, "-m", balancing.__name__)
        cluster = Cluster(stack, folder, Shape(3), program=program, environment=settings)
        cluster.wait()
        publisher = Publisher(cluster)
        if predicts:
            # A first forecast starts the worker.
            until(
                lambda: all(
                    get(port, "/ai/predictions?resource=cpu") for port in cluster.ports.values()
                ),
                3 * REQUEST_S,
            )
        for pid in cluster.pids:
            quota = stack.enter_context(cpu_quota(pid, cores))
            quota.raise_weight()
            for child in psutil.Process(pid).children():
                quota.add(child.pid)
        yield Nodes(cluster, publisher, folder)
        partitions = get(cluster.ports["n0"], f"/v1/topics/{TOPIC}")["partitions"]
        # A retry during a leadership transfer can store a duplicate.
        stored = sum(partition["high_offset"] for partition in partitions)
        if stored < (acknowledged := len(publisher.latencies) * GROUP):
            raise Invalid(f"{acknowledged} messages were acknowledged, but {stored} are stored")
