"""The systems and the workload of each row."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench.builds import Build, current_build, required_baseline_build
from bench.job_cost import servers
from bench.job_cost.client import Workload
from bench.job_cost.measure import System
from bench.peers.systems import VENV
from sprawl.limits import COLOCATION_CHECK_S

type StartSprawl = Callable[[Build, Path], AbstractContextManager[servers.Deployment]]
type SprawlClient = Callable[[Build], list[object]]

BASELINE = "baseline"
_JAVASCRIPT_LOAD = Path(__file__).with_name("load.mjs")
_PYTHON_LOAD = Path(__file__).with_name("python_load.py")
_UNITS = {"cpu_us": "µs of CPU per job", "idle_percent": "% of a core", "rate": "jobs/s"}
_PLAIN = Workload()


@dataclass(frozen=True)
class Row:
    title: str
    systems: Mapping[str, System]
    metric: str = "cpu_us"

    @property
    def unit(self) -> str:
        return _UNITS[self.metric]


def _javascript_client(build: Build) -> list[object]:
    return ["node", _JAVASCRIPT_LOAD, "sprawl", build.javascript_client]


def _sprawl(
    workload: Workload,
    start: StartSprawl = servers.sprawl_node,
    client: SprawlClient = _javascript_client,
) -> dict[str, System]:
    """Return this build and the baseline, each with its own client."""

    def system(find: Callable[[], Build]) -> System:
        return System(lambda folder: start(find(), folder), lambda: client(find()), workload)

    return {"sprawl": system(current_build), BASELINE: system(required_baseline_build)}


def _peer_client(library: str) -> Callable[[], list[object]]:
    return lambda: ["node", _JAVASCRIPT_LOAD, library, VENV / "js"]


def _one_node(workload: Workload) -> dict[str, System]:
    return _sprawl(workload) | {
        "bullmq": System(servers.redis_server, _peer_client("bullmq"), workload),
        "jetstream": System(servers.jetstream_server, _peer_client("jetstream"), workload),
    }


def _three_nodes(workload: Workload) -> dict[str, System]:
    jetstream = System(servers.jetstream_servers, _peer_client("jetstream"), workload)
    return _sprawl(workload, servers.sprawl_cluster) | {"jetstream": jetstream}


def _against_plain(systems: dict[str, System]) -> dict[str, System]:
    return systems | {"plain": _sprawl(_PLAIN)["sprawl"]}


def _variant(workload: Workload, start: StartSprawl = servers.sprawl_node) -> dict[str, System]:
    """Return a workload and a plain one at the same rate, both on this build."""
    plain = replace(workload, kind="plain")
    return {"sprawl": _sprawl(workload, start)["sprawl"], "plain": _sprawl(plain, start)["sprawl"]}


def _celery() -> dict[str, System]:
    workload = Workload(workers=4)
    on_redis = [VENV / "bin/python", _PYTHON_LOAD, "celery"]
    return _sprawl(workload, client=lambda build: [build.python, _PYTHON_LOAD, "celery"]) | {
        "redis": System(servers.redis_server, lambda: on_redis, workload)
    }


MAIN_ROWS = {
    "job-cost": Row("200 jobs a second on one node", _one_node(_PLAIN)),
    "job-cost-cluster": Row("200 jobs a second on three nodes", _three_nodes(_PLAIN)),
    "job-idle-256": Row(
        "256 waiting workers on one node", _one_node(Workload(workers=256)), "idle_percent"
    ),
    "job-idle-256-cluster": Row(
        "256 waiting workers on three nodes", _three_nodes(Workload(workers=256)), "idle_percent"
    ),
    "job-saturated": Row("one job per request, saturated", _one_node(Workload(rate=None)), "rate"),
    "job-retry": Row("a job with one retry", _against_plain(_sprawl(Workload(kind="retry")))),
    "job-cancel": Row("a cancelled job", _against_plain(_sprawl(Workload(kind="cancel")))),
    "job-filters": Row(
        "a topic with 100 filtered subscriptions",
        _against_plain(_sprawl(Workload(workers=100, kind="filtered"))),
    ),
}
ROWS = MAIN_ROWS | {
    "job-history": Row("a job with a history", _variant(Workload(kind="history"))),
    "job-history-20": Row(
        "a job with a history, 20 a second", _variant(Workload(rate=20, kind="history"))
    ),
    "job-history-cluster": Row(
        "a job with a history, on three nodes",
        _variant(Workload(kind="history"), servers.sprawl_cluster),
    ),
    "job-request": Row("a request and its reply", _variant(Workload(kind="request"))),
    "job-request-cluster": Row(
        "a request and its reply, on three nodes",
        _variant(Workload(kind="request"), servers.sprawl_cluster),
    ),
    "job-floor": Row(
        "a publish alone, against a whole job of the peers",
        _one_node(_PLAIN) | _sprawl(Workload(workers=0, kind="publish")),
    ),
    "job-floor-cluster": Row(
        "a publish alone on three nodes, against a whole job of JetStream",
        _three_nodes(_PLAIN) | _sprawl(Workload(workers=0, kind="publish"), servers.sprawl_cluster),
    ),
    "job-floor-saturated": Row(
        "publishes alone, saturated, against whole jobs of the peers",
        _one_node(Workload(rate=None)) | _sprawl(Workload(workers=0, rate=None, kind="publish")),
        "rate",
    ),
    "job-cost-20": Row("20 jobs a second on one node", _one_node(Workload(rate=20))),
    "job-cost-2000": Row("2,000 jobs a second on one node", _one_node(Workload(rate=2000))),
    "job-cost-cluster-named": Row(
        "three nodes, and a subscription whose slot starts on another leader than its topic",
        _three_nodes(Workload(subscription="mailer", warmup_s=3 * COLOCATION_CHECK_S + 1)),
    ),
    "job-cost-tls": Row(
        "TLS and a token",
        _against_plain(_sprawl(_PLAIN, partial(servers.sprawl_node, is_secured=True))),
    ),
    "job-cost-python": Row(
        "the Python worker",
        _against_plain(
            _sprawl(_PLAIN, client=lambda build: [build.python, _PYTHON_LOAD, "worker"])
        ),
    ),
    "job-cost-celery": Row("a Celery worker with four processes", _celery()),
    "job-idle-0": Row("one node without workers", _one_node(Workload(workers=0)), "idle_percent"),
    "job-idle-0-cluster": Row(
        "three nodes without workers", _three_nodes(Workload(workers=0)), "idle_percent"
    ),
}
