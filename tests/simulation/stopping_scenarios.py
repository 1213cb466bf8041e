"""Scripted runs in which a running job is cancelled, and nodes fail before its attempt ends."""

import time
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes

_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_ENDINGS: Final = ("ack", "nack", "term", "expire")
_KEYS: Final = [f"{ending}-{number}" for ending in _ENDINGS for number in range(3)]


def _take(deployment: Deployment, count: int) -> list[dict[str, Any]]:
    """Lease jobs until ``count`` have arrived and one more pull has found none."""
    taken: list[dict[str, Any]] = []
    for _ in range(30):
        headers = {"Pull-Id": str(time.time_ns())}
        page = deployment.call("POST", f"{_SUBSCRIPTION}:pull", {"wait_s": 1}, headers=headers)
        taken += page["messages"]
        if len(taken) >= count and not page["messages"]:
            break
    assert len(taken) == count, taken
    return taken


def cancelled_job_never_starts_again(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """Each node crashes in turn. The cancelled jobs keep their leases, and every node reports them."""
    deployment = Deployment(nodes, count, None, 0)
    call = deployment.call
    call("PUT", "/v1/topics/orders", {"partitions": 6})
    call("PUT", _SUBSCRIPTION, {"topics": ["orders"], "retry": [0], "lease_s": 3600})
    for payload in ("running", "next"):
        for key in _KEYS:
            headers = {"Sprawl-Key": key, "Idempotency-Key": f"{payload}-{key}"}
            call("POST", "/v1/topics/orders/messages", content=payload, headers=headers)
    running = _take(deployment, len(_KEYS))
    for job in running:
        assert call("POST", f"/v1/messages/{job['id']}:cancel")["stopping"]

    def check_stopping() -> None:
        _take(deployment, 0)
        body = {"ack_ids": [job["ack_id"] for job in running]}
        for node in deployment.running:
            found = call("POST", f"{_SUBSCRIPTION}:heartbeat", body, node=node)
            assert set(found["results"]) == {"cancelled"}, found

    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
        if deployment.is_cluster:
            time.sleep(10)
            check_stopping()
        deployment.start_stopped()
        check_stopping()

    for job in running:
        ending, body = job["key"].partition("-")[0], {"ack_ids": [job["ack_id"]]}
        verb, fields = ("extend", {"lease_s": 0.1}) if ending == "expire" else (ending, {})
        assert call("POST", f"{_SUBSCRIPTION}:{verb}", body | fields)["results"] == ["ok"]
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
    deployment.start_stopped()
    # A restart prolongs a lease whose expiry was not stored.
    assert {job["payload"] for job in _take(deployment, len(_KEYS))} == {"next"}
    for job in running:
        state = call("GET", f"{_SUBSCRIPTION}/messages/{job['id']}")["state"]
        assert state == ("acknowledged" if job["key"].startswith("ack") else "cancelled"), job
    assert call("GET", _SUBSCRIPTION)["dead_letters"] == 0


STOPPING_SCENARIOS: Final = {
    "cancelled_job_survives_crashes": partial(cancelled_job_never_starts_again, count=1),
    "cancelled_job_survives_failovers": partial(cancelled_job_never_starts_again, count=4),
}
