"""Scripted runs of a job that is leased in the commit of its publish, on one node."""

import json
import re
import time
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes

_MESSAGES: Final = "/v1/topics/orders/messages"
_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_STALL_S: Final = 2


class _Queue:
    """An empty queue, with requests whose responses are read later."""

    def __init__(self, nodes: SimulatedNodes, **options: object) -> None:
        self.deployment: Final = Deployment(nodes, 1, None, 0)
        self.call: Final = self.deployment.call
        self.node: Final = self.deployment.nodes[0]
        self.call("PUT", "/v1/topics/orders", {})
        self.call("PUT", _SUBSCRIPTION, {"topics": ["orders"], "retry": [0], **options})
        time.sleep(2)

    def _send(self, path: str, body: str, headers: dict[str, str]) -> HTTPConnection:
        connection = HTTPConnection(self.node.address, self.node.port, timeout=30)
        connection.request("POST", path, body, headers)
        time.sleep(0.002)
        return connection

    def publish(self) -> HTTPConnection:
        return self._send(_MESSAGES, "job", {})

    def pull(self, pull_id: str, **fields: object) -> HTTPConnection:
        body = json.dumps({"max": 1, "wait_s": 10, **fields})
        headers = {"Pull-Id": pull_id, "Content-Type": "application/json"}
        return self._send(f"{_SUBSCRIPTION}:pull", body, headers)

    def stall(self) -> float:
        """Stall the syncs, and return the time at which they resume."""
        self.node.stall_syncs(_STALL_S)
        return time.monotonic() + _STALL_S

    def crash(self) -> None:
        self.deployment.stop(self.node, is_graceful=False)
        self.deployment.start_stopped()

    def commits_count(self) -> int:
        text = self.deployment.request("GET", "/metrics", headers={"Accept": "text/plain"}).text
        return int(re.findall(r"^sprawl_disk_commits_total (\d+)", text, re.MULTILINE)[0])


def _response(connection: HTTPConnection) -> dict[str, Any]:
    body: dict[str, Any] = json.load(connection.getresponse())
    connection.close()
    return body


def job_takes_one_commit(nodes: SimulatedNodes, _: Path) -> None:
    """A publish, its lease and the previous job's ack share a commit."""
    queue, jobs_count, acks = _Queue(nodes), 50, {}
    before = queue.commits_count()
    for number in range(jobs_count):
        pull, publish = queue.pull(str(number), **acks), queue.publish()
        response = _response(pull)
        assert response.get("results") == (["ok"] if acks else None), response
        acks = {"ack_ids": [response["messages"][0]["ack_id"]]}
        _response(publish)
    count = queue.commits_count() - before
    assert count <= 1.2 * jobs_count, f"{jobs_count} jobs took {count} commits"


def job_waits_for_its_sync(nodes: SimulatedNodes, _: Path, *, is_repeated: bool = False) -> None:
    """No pull returns a job before its sync, and a short lease does not lose it meanwhile."""
    queue = _Queue(nodes, lease_s=0.2, max_attempts=1)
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


JOB_COMMIT_SCENARIOS: Final = {
    "repeated_pull_waits_for_the_sync": partial(job_waits_for_its_sync, is_repeated=True),
} | {
    scenario.__name__: scenario
    for scenario in (
        job_takes_one_commit,
        job_waits_for_its_sync,
        crash_keeps_the_lease_of_a_new_job,
    )
}
