"""Scripted runs of a job that is leased in the commit of its publish."""

import json
import re
import time
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any, Final

import httpx

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_MESSAGES: Final = "/v1/topics/orders/messages"
_SUBSCRIPTION: Final = "/v1/subscriptions/orders"
"""Its name puts its owner in the slot of the topic's partition."""
_STALL_S: Final = 2
_COMMITS: Final = "sprawl_disk_commits_total"
_TICKS: Final = 'sprawl_background_job_runs_total{name="edge.tick"}'


class _Queue:
    """An empty queue, with requests whose responses are read later."""

    def __init__(self, nodes: SimulatedNodes, count: int = 1, **options: object) -> None:
        self.deployment: Final = Deployment(nodes, count, None, 0)
        self.call: Final = self.deployment.call
        self.call("PUT", "/v1/topics/orders", {})
        self.call("PUT", _SUBSCRIPTION, {"topics": ["orders"], "retry": [0], **options})
        time.sleep(2)
        self.node = self.leader()

    def leader(self) -> NodeProcess:
        name = self.call("GET", "/v1/topics/orders")["partitions"][0]["leader"]
        return next(one for one in self.deployment.running if one.name == name)

    def _send(
        self, path: str, body: str, headers: dict[str, str], method: str = "POST"
    ) -> HTTPConnection:
        connection = HTTPConnection(self.node.address, self.node.port, timeout=30)
        connection.request(method, path, body, headers)
        time.sleep(0.002)
        return connection

    def publish(self, payload: str = "job") -> HTTPConnection:
        return self._send(_MESSAGES, payload, {"Sprawl-Header-tenant": "a"})

    def edit(self, **options: object) -> HTTPConnection:
        headers = {"Content-Type": "application/json"}
        return self._send(_SUBSCRIPTION, json.dumps(options), headers, "PATCH")

    def pull(self, pull_id: str, **fields: object) -> HTTPConnection:
        body = json.dumps({"max": 1, "wait_s": 10, **fields})
        headers = {"Pull-Id": pull_id, "Content-Type": "application/json"}
        return self._send(f"{_SUBSCRIPTION}:pull", body, headers)

    def wait(self, job_id: str) -> HTTPConnection:
        return self._send(f"/v1/messages/{job_id}:status?wait_s=10", "", {}, "GET")

    def stall(self) -> float:
        """Stall the syncs, and return the time at which they resume."""
        for node in self.deployment.nodes:
            node.stall_syncs(_STALL_S)
        return time.monotonic() + _STALL_S

    def crash(self) -> None:
        self.deployment.stop(self.node, is_graceful=False)
        self.deployment.start_stopped()

    def metric(self, series: str) -> int:
        text = httpx.get(f"{self.node.url}/metrics", headers={"Accept": "text/plain"}).text
        return int(re.findall(rf"^{re.escape(series)} (\d+)", text, re.MULTILINE)[0])


def _response(connection: HTTPConnection) -> dict[str, Any]:
    body: dict[str, Any] = json.load(connection.getresponse())
    connection.close()
    return body


def job_takes_one_commit(nodes: SimulatedNodes, _: Path, *, count: int, **options: object) -> None:
    """A publish, its lease and the previous job's ack share a commit."""
    queue, jobs_count, acks = _Queue(nodes, count, **options), 50, {}
    before = queue.metric(_COMMITS)
    for number in range(jobs_count):
        pull, publish = queue.pull(str(number), **acks), queue.publish()
        response = _response(pull)
        assert response.get("results") == (["ok"] if acks else None), response
        acks = {"ack_ids": [response["messages"][0]["ack_id"]]}
        _response(publish)
    commits = queue.metric(_COMMITS) - before
    assert commits <= 1.2 * jobs_count, f"{jobs_count} jobs took {commits} commits"


def awaited_ack_is_not_deferred(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """An ack in a pull that finds no job would otherwise be written after 20 ms.

    In a cluster, the request waits at a node that does not lead the job's partition.
    """
    queue, delays_s = _Queue(nodes, count, history=True), []
    leader = queue.node
    waiting_node = next((one for one in queue.deployment.running if one is not leader), leader)
    for number in range(9):
        _response(queue.publish())
        (job,) = _response(queue.pull(str(number)))["messages"]
        queue.node = waiting_node
        wait, queue.node = queue.wait(job["id"]), leader
        time.sleep(0.5)
        began_s, pull = (
            time.monotonic(),
            queue.pull(f"a{number}", wait_s=1, ack_ids=[job["ack_id"]]),
        )
        assert _response(wait)["state"] == "acknowledged"
        delays_s.append(time.monotonic() - began_s)
        _response(pull)
    assert median(delays_s) < 0.02, delays_s


def probed_node_becomes_idle(nodes: SimulatedNodes, _folder: Path) -> None:
    """A waiting worker checks its node every second, which must not keep it at ten ticks a second."""
    queue, seconds = _Queue(nodes), 30
    before = queue.metric(_TICKS)
    for _ in range(seconds):
        httpx.get(f"{queue.node.url}/ready").raise_for_status()
        time.sleep(1)
    assert (ticks := queue.metric(_TICKS) - before) < 4 * seconds, f"{ticks} ticks"


def job_waits_for_its_sync(
    nodes: SimulatedNodes, _: Path, *, count: int, is_repeated: bool = False
) -> None:
    """No pull returns a job before its sync, and a short lease does not lose it meanwhile."""
    queue = _Queue(nodes, count, lease_s=0.2, max_attempts=1)
    pull, other = queue.pull("first"), queue.pull("other", wait_s=1)
    resumes_s = queue.stall()
    queue.publish()
    if is_repeated:
        time.sleep(0.5)
        pull = queue.pull("first", wait_s=0)
    assert _response(other)["messages"] == []
    (job,) = _response(pull)["messages"]
    assert time.monotonic() >= resumes_s, "the job was delivered before its sync"
    time.sleep(3)
    (letter,) = queue.deployment.read_all(f"{_SUBSCRIPTION}/dead-letters")
    assert letter["payload"] == job["payload"]


def crash_keeps_the_lease_of_a_new_job(nodes: SimulatedNodes, _: Path) -> None:
    """The lease of a delivered job survives a crash, and an unsynced job blocks no later one."""
    queue = _Queue(nodes, lease_s=600)
    pull, _publish = queue.pull("first"), queue.publish()
    (job,) = _response(pull)["messages"]
    unsynced = queue.pull("second")
    queue.stall()
    queue.publish()
    queue.crash()
    unsynced.close()
    assert _response(queue.pull("third", wait_s=1))["messages"] == []
    pull = queue.pull("fourth", ack_ids=[job["ack_id"]])
    receipt = _response(queue.publish())
    response = _response(pull)
    assert response["results"] == ["ok"]
    assert [one["id"] for one in response["messages"]] == [receipt["id"]]


def edit_keeps_an_unsynced_job(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """The instance of a subscription that an edit creates does not count a leased job as lost."""
    queue = _Queue(nodes, count, lease_s=0.2)
    first = queue.pull("first")
    queue.stall()
    publish, edit = queue.publish(), queue.edit(max_attempts=7)
    time.sleep(0.5)
    second = queue.pull("second")
    receipt = _response(publish)
    assert edit.getresponse().status == 200
    assert [one["id"] for one in _response(second)["messages"]] == [receipt["id"]]
    first.close()
    assert queue.call("GET", _SUBSCRIPTION)["lost"] == 0


def truncated_job_is_never_delivered(nodes: SimulatedNodes, _: Path) -> None:
    """An isolated leader leases a job. Neither that pull nor its repeats return it after a failover."""
    queue = _Queue(nodes, 3, lease_s=600)
    old, first = queue.node, queue.pull("first")
    queue.deployment.isolate(old)
    publish = queue.publish("truncated")
    repeat = queue.pull("first", wait_s=0)
    time.sleep(10)
    queue.node = queue.leader()
    receipt = _response(queue.publish("kept"))
    (job,) = _response(queue.pull("second"))["messages"]
    assert (job["id"], receipt["offset"]) == (receipt["id"], 0), "the offset is reused"
    queue.deployment.heal()
    assert publish.getresponse().status >= 500
    assert [_response(one).get("messages", []) for one in (first, repeat)] == [[], []]
    # The slot returns to its first leader, which still remembers the batch.
    until(lambda: queue.leader() is old, timeout_s=300, interval_s=5)
    queue.node = old
    assert _response(queue.pull("first", wait_s=1))["messages"] == []
    assert _response(queue.pull("third", wait_s=0, ack_ids=[job["ack_id"]]))["results"] == ["ok"]
    assert queue.call("GET", _SUBSCRIPTION)["lost"] == 0


JOB_COMMIT_SCENARIOS: Final = {
    f"{name}_on_{count}": partial(scenario, count=count)
    for name, scenario in {
        "job_takes_one_commit": job_takes_one_commit,
        "filtered_job_takes_one_commit": partial(
            job_takes_one_commit, filter={"headers": {"tenant": "a"}}
        ),
        "awaited_ack_is_not_deferred": awaited_ack_is_not_deferred,
        "job_waits_for_its_sync": job_waits_for_its_sync,
        "repeated_pull_waits_for_the_sync": partial(job_waits_for_its_sync, is_repeated=True),
        "edit_keeps_an_unsynced_job": edit_keeps_an_unsynced_job,
    }.items()
    for count in (1, 3)
} | {
    scenario.__name__: scenario
    for scenario in (
        crash_keeps_the_lease_of_a_new_job,
        probed_node_becomes_idle,
        truncated_job_is_never_delivered,
    )
}
