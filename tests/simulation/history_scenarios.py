"""Scripted runs in which nodes crash while acks become history records and replies."""

import json
import random
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

from sprawl.client.replies import REPLY_HEADER, ReplyAddress
from sprawl.limits import HISTORY_PENDING_BYTES_MAX, MIB
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.api.imports import SOURCE

_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_HISTORY: Final = "/v1/topics/work.history"
_JSON: Final = {"Content-Type": "application/json"}
# From the ack to the crash: before its commit, around the history's commit, and after both.
_CRASH_DELAYS_S: Final = (0, 0.001, 0.003, 0.01, 0.03, 0.06, 0.1, 0.15, 0.5)

Job = dict[str, Any]


class _Queue:
    """A subscription with a history, and the acks that it has confirmed."""

    def __init__(self, nodes: SimulatedNodes, count: int, **options: object) -> None:
        self.deployment: Final = Deployment(nodes, count, None, 0)
        self.call: Final = self.deployment.call
        self.confirmed: Final[dict[str, int]] = {}
        """The attempt of each job whose ack was confirmed, by the publisher's id."""
        self.published: Final[set[str]] = set()
        self.call("PUT", "/v1/topics/orders", {"partitions": 6 if count > 1 else 1})
        self.call("PUT", _SUBSCRIPTION, {"topics": ["orders"], "lease_s": 20, **options})

    def publish(self, count: int, **headers: str) -> None:
        for _ in range(count):
            job_id = f"job-{len(self.published)}"
            self.published.add(job_id)
            fields = headers | {"Idempotency-Key": job_id}
            self.call("POST", "/v1/topics/orders/messages", content=job_id, headers=fields)

    def pull(self) -> list[Job]:
        jobs: list[Job] = self.call("POST", f"{_SUBSCRIPTION}:pull", {"wait_s": 1})["messages"]
        return jobs

    def ack_body(self, jobs: list[Job], padding: str = "") -> dict[str, object]:
        outputs = [{"json": [job["payload"], job["attempt"], padding]} for job in jobs]
        return {"ack_ids": [job["ack_id"] for job in jobs], "outputs": outputs}

    def record(self, jobs: list[Job], results: list[str]) -> None:
        for job, result in zip(jobs, results, strict=True):
            if result == "ok":
                self.confirmed[job["payload"]] = job["attempt"]

    def ack(self, jobs: list[Job], padding: str = "") -> None:
        if jobs:
            body = self.ack_body(jobs, padding)
            self.record(jobs, self.call("POST", f"{_SUBSCRIPTION}:ack", body)["results"])

    def drain(self) -> None:
        while self.call("GET", _SUBSCRIPTION)["backlog"]:
            self.ack(self.pull())

    def acknowledged(self) -> list[dict[str, Any]]:
        """Return the history's records of acks, once it has caught up."""
        time.sleep(10)
        messages = self.deployment.read_all(f"{_HISTORY}/messages")
        records = [json.loads(message["payload"]) for message in messages]
        return [one for one in records if one["outcome"] == "acknowledged"]


def confirmed_ack_has_one_record(
    nodes: SimulatedNodes, _: Path, *, count: int, outage_s: float = 0
) -> None:
    """One node or all crash at each stage of an ack. Some leases outlive the crash."""
    queue, choices = _Queue(nodes, count, history=True), random.Random(count)
    deployment = queue.deployment
    for number, delay_s in enumerate(_CRASH_DELAYS_S * (1 if outage_s else 2)):
        queue.publish(12)
        jobs = queue.pull() + queue.pull()
        sent, kept = jobs[::2], jobs[1::2]
        entry = choices.choice(deployment.nodes)
        with closing(HTTPConnection(entry.address, entry.port, timeout=30)) as connection:
            body = json.dumps(queue.ack_body(sent))
            connection.request("POST", f"{_SUBSCRIPTION}:ack", body, _JSON)
            time.sleep(delay_s)
            is_total = outage_s or number % 5 == 4
            for node in deployment.nodes if is_total else [deployment.nodes[number % count]]:
                deployment.stop(node, is_graceful=False)
            try:
                queue.record(sent, json.load(connection.getresponse())["results"])
            except OSError, HTTPException, KeyError:
                kept = jobs
        time.sleep(outage_s)
        if not deployment.running:
            deployment.start_stopped()
        queue.ack(kept)
        deployment.start_stopped()
    queue.drain()

    records = queue.acknowledged()
    # Every job is settled by an ack, although the response to some was lost.
    assert Counter(one.get("id") for one in records) == Counter(queue.published)
    assert len(queue.confirmed) > len(queue.published) / 2
    for one in records:
        assert one["result"] == {"json": [one["id"], one["attempt"], ""]}, one
        assert queue.confirmed.get(one["id"], one["attempt"]) == one["attempt"], one
    assert queue.call("GET", _SUBSCRIPTION)["history_dropped"] == 0


def failures_of_tasks_are_counted_once(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """Through crashes, a report that claims to be complete has the failures in the history."""
    queue = _Queue(nodes, count, history=True, order="none", max_attempts=3, retry=[0])
    deployment, choices = queue.deployment, random.Random(count)

    def reported() -> Counter[tuple[str, str, str]] | None:
        found = queue.call("GET", "/v1/task-failures")
        counts = {
            (task["task"], (error["error"] or "").partition(":")[0], outcome): error[outcome]
            for task in found["tasks"]
            for error in task["errors"]
            for outcome in ("failed", "expired", "dead")
        }
        return +Counter(counts) if found["complete"] else None

    def recorded() -> Counter[tuple[str, str, str]]:
        records = (
            json.loads(one["payload"]) for one in deployment.read_all(f"{_HISTORY}/messages")
        )
        return Counter(
            (one["task"], one.get("error", "").partition(":")[0], one["outcome"])
            for one in records
            if one["outcome"] != "acknowledged"
        )

    nacks_count, earlier = 0, Counter[tuple[str, str, str]]()
    for number, delay_s in enumerate(_CRASH_DELAYS_S):
        for task in ("charge", "mail"):
            queue.publish(4, **{"Sprawl-Header-sprawl-task": task})
        jobs = queue.pull() + queue.pull()
        # The other leases outlive the crash, and then expire.
        for job in jobs[1:]:
            reason = f"{choices.choice(('Timeout', 'Declined'))}: {job['payload']}"
            body = {"ack_ids": [job["ack_id"]], "reason": reason}
            nacks_count += queue.call("POST", f"{_SUBSCRIPTION}:nack", body)["results"] == ["ok"]
        time.sleep(delay_s)
        deployment.stop(deployment.nodes[number % count], is_graceful=False)
        if deployment.running:
            assert (found := reported()) is None or found >= earlier, (found, earlier)
        deployment.start_stopped()
        time.sleep(40)
        assert reported() == (earlier := recorded())
    assert sum(count for key, count in recorded().items() if key[2] == "failed") == nacks_count
    assert {key[2] for key in recorded()} == {"failed", "expired", "dead"}
    if count > 1:
        for node in deployment.nodes[1:]:
            deployment.stop(node, is_graceful=False)
        assert reported() is None


def edit_during_a_failover_repeats_no_record(nodes: SimulatedNodes, _: Path) -> None:
    """An edit removes another topic while acks arrive, and a node is isolated or stops."""
    queue, choices = _Queue(nodes, 4, history=True), random.Random(0)
    deployment = queue.deployment
    for number, delay_s in enumerate(_CRASH_DELAYS_S):
        queue.call("PATCH", _SUBSCRIPTION, {"topics": ["orders", "spare"]})
        queue.publish(12)
        jobs, failing = queue.pull() + queue.pull(), deployment.nodes[number % 4]
        requests = [("PATCH", _SUBSCRIPTION, {"topics": ["orders"]})]
        requests += [("POST", f"{_SUBSCRIPTION}:ack", queue.ack_body([job])) for job in jobs]
        with ExitStack() as connections:
            for at, (method, path, body) in enumerate(requests):
                entry = choices.choice(deployment.nodes)
                connection = HTTPConnection(entry.address, entry.port)
                connections.callback(connection.close)
                connection.request(method, path, json.dumps(body), _JSON)
                time.sleep(delay_s / 4)
                if at == 2 and number % 3:
                    deployment.isolate(failing)
            if not deployment.isolated:
                deployment.stop(failing, is_graceful=True)
            time.sleep(10)
        deployment.start_stopped()
        queue.drain()
    assert Counter(one.get("id") for one in queue.acknowledged()) == Counter(queue.published)


def history_overflow_is_reported(nodes: SimulatedNodes, _: Path) -> None:
    """A rejecting history topic stops no job. The newest records are dropped, and a crash keeps the rest."""
    queue, jobs_count = _Queue(nodes, 1, history=True), HISTORY_PENDING_BYTES_MAX // MIB + 8
    # A mirror rejects publishes until it is promoted.
    queue.call("PUT", _HISTORY, {"mirror": SOURCE})
    for _number in range(jobs_count):
        queue.publish(1)
        queue.ack(queue.pull(), padding="x" * (MIB - 100))
    assert len(queue.confirmed) == jobs_count
    queue.deployment.stop(queue.deployment.nodes[0], is_graceful=False)
    queue.deployment.start_stopped()
    queue.call("POST", f"{_HISTORY}:promote", {})

    ids = [one["id"] for one in queue.acknowledged()]
    dropped = queue.call("GET", _SUBSCRIPTION)["history_dropped"]
    assert 0 < dropped < 10, dropped
    assert ids == [f"job-{number}" for number in range(jobs_count - dropped)]


def abandoned_history_is_deleted(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """A history goes once it is empty and has no owner, also if that happened before a restart."""
    queue = _Queue(nodes, count, history=True, idle_expiry_s=30)
    deployment, call = queue.deployment, queue.call

    def histories_after_a_while() -> set[str]:
        time.sleep(200)
        listed = call("GET", "/v1/topics")["topics"]
        return {one["name"] for one in listed if one["name"].endswith(".history")}

    call("PUT", "/v1/subscriptions/idle", {"topics": ["spare"], "history": True})
    call("PUT", "/v1/topics/idle.history", {})
    call("PUT", "/v1/topics/own.history", {})
    queue.publish(1)
    queue.drain()
    assert histories_after_a_while() == {"work.history", "idle.history", "own.history"}
    assert deployment.request("GET", _SUBSCRIPTION).status_code == 404
    for node in deployment.nodes:
        for topic in ("work.history", "idle.history"):
            response = deployment.request("POST", f"/v1/topics/{topic}/messages", node, content="a")
            assert "is the job history" in response.text, response.text

    call("PUT", _HISTORY, {"retention": {"age_s": 60}})
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
    deployment.start_stopped()
    assert histories_after_a_while() == {"idle.history", "own.history"}


def reply_in_an_ack_survives_crashes(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """A requester gets the reply of a confirmed ack, also if the lease was restored before."""
    queue = _Queue(nodes, count)
    deployment = queue.deployment
    for number, node in enumerate(deployment.nodes * (4 // count)):
        addresses = {}
        for _request in range(6):
            addresses[f"job-{len(queue.published)}"] = address = ReplyAddress("orders")
            queue.publish(1, **{f"Sprawl-Header-{REPLY_HEADER}": address.header})
        while addresses.keys() - queue.confirmed.keys():
            jobs = queue.pull()
            assert all(job["reply_in_ack"] for job in jobs)
            if number % 2 and jobs:
                deployment.stop(node, is_graceful=False)
                deployment.start_stopped()
            queue.ack(jobs)
        deployment.stop(node, is_graceful=False)
        if not deployment.running:
            deployment.start_stopped()
        for job_id, address in addresses.items():
            body = {"secret": address.secret, "wait_s": 10}
            found = queue.call("POST", "/v1/topics/orders/replies:receive", body)
            assert found["reply"] == {"json": [job_id, queue.confirmed[job_id], ""]}, found
        deployment.start_stopped()


HISTORY_SCENARIOS: Final = {
    "abandoned_history_is_deleted_on_one_node": partial(abandoned_history_is_deleted, count=1),
    "abandoned_history_is_deleted_on_four_nodes": partial(abandoned_history_is_deleted, count=4),
    "history_survives_crashes": partial(confirmed_ack_has_one_record, count=1),
    "history_survives_failovers": partial(confirmed_ack_has_one_record, count=4),
    "history_survives_long_outages": partial(confirmed_ack_has_one_record, count=3, outage_s=900),
    "history_survives_edits_during_failovers": edit_during_a_failover_repeats_no_record,
    "task_failures_survive_crashes": partial(failures_of_tasks_are_counted_once, count=1),
    "task_failures_survive_failovers": partial(failures_of_tasks_are_counted_once, count=4),
    "history_overflow_is_reported": history_overflow_is_reported,
    "reply_in_an_ack_survives_crashes": partial(reply_in_an_ack_survives_crashes, count=1),
    "reply_in_an_ack_survives_failovers": partial(reply_in_an_ack_survives_crashes, count=4),
}
