"""Measure the memory and the idle CPU time of a node with many suspended jobs."""

import time
from pathlib import Path

import httpx

from bench.nodes import node
from bench.peers.process import Server
from sprawl.client.sync import Client
from sprawl.tasks.broker import QUEUE_OPTIONS

_PATH = "/v1/subscriptions/jobs"
_IDLE_S = 15
_BATCH = 1_000


def measure_suspended(count: int, folder: Path) -> dict[str, float]:
    """Return the bytes for each job of the second half, when the node's caches are already full."""
    with (
        node(folder) as (server, port),
        Client(f"127.0.0.1:{port}") as client,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as http,
    ):
        client.topics().put("jobs", retention_acknowledged=True)
        client.subscriptions().put("jobs", topics=["jobs"], **QUEUE_OPTIONS)
        empty_percent, sizes = _idle_cpu_percent(server), []
        for _half in range(2):
            for _ in range(count // 2 // _BATCH):
                client.publish_batch("jobs", [b"{}"] * _BATCH)
                _suspend(http)
            sizes.append(server.tree_bytes())
        time.sleep(_IDLE_S)
        suspended_percent = _idle_cpu_percent(server)
        assert http.get(_PATH).json()["delayed"] == count
    return {
        "value": (sizes[1] - sizes[0]) / (count // 2),
        "idle_cpu_percent": suspended_percent,
        "empty_idle_cpu_percent": empty_percent,
    }


def _suspend(http: httpx.Client) -> None:
    request = {
        "write": [{"kind": "step", "name": "draft", "value": {"json": "text"}}],
        "wait": {"name": "approval", "signal": "approved", "timeout_s": 3 * 86_400},
    }
    left = _BATCH
    while left:
        jobs = http.post(f"{_PATH}:pull", json={"max": left, "wait_s": 5}).json()["messages"]
        body = {"jobs": [{"ack_id": one["ack_id"], **request} for one in jobs]}
        results = http.post(f"{_PATH}:steps", json=body).json()["results"]
        assert {one["result"] for one in results} == {"suspended"}
        left -= len(jobs)


def _idle_cpu_percent(server: Server) -> float:
    before = server.cpu()
    time.sleep(_IDLE_S)
    used = server.cpu().since(before)
    return 100 * (used.user_s + used.system_s) / _IDLE_S
