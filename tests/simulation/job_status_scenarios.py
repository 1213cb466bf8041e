"""Scripted runs in which finished jobs are looked up on every node, while nodes crash."""

import time
from functools import partial
from pathlib import Path
from typing import Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes

_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_STATE_BY_VERB: Final = {"ack": "acknowledged", "term": "dead_lettered", "cancel": "cancelled"}


def removed_jobs_keep_their_status(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """Retention removes the messages, so only the history and the dead letters know the jobs."""
    deployment = Deployment(nodes, count, None, 0)
    call = deployment.call
    call("PUT", "/v1/topics/orders", {"partitions": 6})
    call("PUT", _SUBSCRIPTION, {"topics": ["orders"], "history": True, "lease_s": 3600})
    states: dict[str, str] = {}
    for number, (verb, state) in enumerate([*_STATE_BY_VERB.items()] * 2):
        headers = {"Sprawl-Key": f"key-{number}", "Idempotency-Key": f"job-{number}"}
        receipt = call("POST", "/v1/topics/orders/messages", content="job", headers=headers)
        states |= dict.fromkeys((receipt["id"], f"job-{number}"), state)
        if verb == "cancel":
            call("POST", f"/v1/messages/job-{number}:cancel")
        else:
            (job,) = call("POST", f"{_SUBSCRIPTION}:pull", {"wait_s": 10})["messages"]
            call("POST", f"{_SUBSCRIPTION}:{verb}", {"ack_ids": [job["ack_id"]]})
    time.sleep(5)
    call("PUT", "/v1/topics/orders", {"retention": {"age_s": 1}})
    time.sleep(5)
    assert call("GET", "/v1/topics/orders")["messages"] == 0

    def check() -> None:
        for node in deployment.running:
            for job_id, state in states.items():
                found = call("GET", f"/v1/messages/{job_id}:status", node=node)
                assert (found["state"], bool(found["history"])) == (state, True), found
            listed = call("GET", f"{_SUBSCRIPTION}/messages?key=key-0", node=node)["messages"]
            assert [one["publisher_id"] for one in listed] == ["job-0"], listed

    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
        if deployment.is_cluster:
            time.sleep(10)
            check()
        deployment.start_stopped()
    check()

    call("POST", "/v1/topics/orders:purge")
    assert call("GET", "/v1/topics/work.history")["messages"] == 0
    assert call("GET", f"{_SUBSCRIPTION}/messages?key=key-0")["messages"] == []


def reads_skip_the_history_of_purged_jobs(nodes: SimulatedNodes, _: Path) -> None:
    """One of the four nodes has no replica of the history, and gets its pages from the leader."""
    deployment = Deployment(nodes, 4, None, 0)
    call = deployment.call
    call("PUT", _SUBSCRIPTION, {"topics": ["kept", "purged"], "from": "earliest", "history": True})
    # Jobs of one partition that finish together share a batch of the history.
    for topic, count in (("kept", 1), ("purged", 3), ("kept", 1), ("purged", 1)):
        ack_ids = []
        for _number in range(count):
            call("POST", f"/v1/topics/{topic}/messages", content="job")
            (job,) = call("POST", f"{_SUBSCRIPTION}:pull", {"wait_s": 10})["messages"]
            ack_ids.append(job["ack_id"])
        call("POST", f"{_SUBSCRIPTION}:ack", {"ack_ids": ack_ids})
        time.sleep(3)
    path = "/v1/topics/work.history/messages"
    assert len(deployment.read_all(path)) == 6

    def check(*offsets: int) -> None:
        time.sleep(1)
        for node in deployment.running:
            found = deployment.read_all(path, node=node)
            assert tuple(one["offset"] for one in found) == offsets, found

    call("POST", "/v1/topics/purged:purge", {"below": [2]})
    check(0, 3, 4, 5)
    call("POST", "/v1/topics/purged:purge")
    check(0, 4)
    deployment.sprawlctl("-n", deployment.nodes[0].url, "tier", "compact")
    check(0, 4)
    call("POST", "/v1/topics/kept:purge")
    assert call("GET", "/v1/topics/work.history")["messages"] == 0


JOB_STATUS_SCENARIOS: Final = {
    "reads_skip_the_history_of_purged_jobs": reads_skip_the_history_of_purged_jobs,
    "job_status_survives_crashes": partial(removed_jobs_keep_their_status, count=1),
    "job_status_survives_failovers": partial(removed_jobs_keep_their_status, count=4),
}
