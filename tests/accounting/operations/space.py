"""Run many jobs through a queue, and check that its stored bytes follow its unfinished jobs."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Violation
from tests.accounting.operations.faults import restart, stop_leader
from tests.accounting.operations.registry import Uses, operation
from tests.support.nodes.process import NodeProcess

MANY_TENANTS: Final = 4_200

_DAY_S: Final = 86_400
_JOB_BYTES_MAX: Final = 256 << 10
_BATCH_JOBS: Final = 500
_BATCH_BYTES: Final = 1 << 20
_WINDOW_BYTES_MAX: Final = 64 << 20
# The bytes that the log needs for a job beside its payload.
_JOB_OVERHEAD_BYTES: Final = 100
# The other topics of a run, with the state records of all.
_OTHER_BYTES: Final = 2 << 20
_CHECKED_DELAYS_MAX: Final = 5


class SpaceQueue:
    """A queue outside the model. Its tenants have unfinished jobs among many finished ones.

    A payload starts with the job's fate: ``done``, ``delayed``, ``retry``, or ``blocked`` behind a retry.
    """

    def __init__(self, context: Context, *, order: str, is_fair: bool) -> None:
        self._context: Final = context
        self._name: Final = context.user.qualify(f"bulk.{context.step}")
        self._topic: Final = f"/v1/topics/{self._name}"
        self._work: Final = f"/v1/subscriptions/{context.step_id}"
        self._reader: Final = f"{self._work}-reader"
        self._start: Final = {"topics": [self._name], "from": "earliest"}
        self._config: Final = self._start | {"order": order, "fair": is_fair, "lease_s": 5}
        self._pending: Final[dict[str, str]] = {}
        self._count = 0
        context.log(f"{self._name}: {self._config}")
        context.client.call("PUT", self._topic, {"retention": {"acknowledged": True}})
        context.client.call("PUT", self._work, self._config)

    def run(self, tenants: int, finished_bytes: int, change: Callable[[SpaceQueue], None]) -> None:
        """Process jobs, make a change, and check that the finished jobs go without another pull."""
        context = self._context
        context.log(f"{tenants} tenants, {finished_bytes} finished bytes, {change.__name__}")
        # Until it is deleted, this subscription keeps any job from being removed before the change.
        context.client.call("PUT", self._reader, self._start)
        self._publish(self._draw_jobs(tenants, finished_bytes))
        context.wait_until("only the unfinished jobs are left", self._process, invariant="G1")
        change(self)
        context.client.call("DELETE", self._reader, if_repeated=(404,))
        context.sleep(3)
        context.wait_until(f"{self._name} has only unfinished jobs", self._is_clean, 60, "space")
        self._await_space()
        self._check_pending()

    def delete(self) -> None:
        for method, path in ("DELETE", self._work), ("DELETE", self._topic):
            self._context.client.call(method, path, if_repeated=(404,))
        self._context.client.call("POST", f"{self._topic}:purge", {}, if_repeated=(404,))

    def keep_running(self) -> None:
        """Change nothing."""

    def edit(self) -> None:
        self._config["fair"] = self._context.choose([False, True])
        self._config["lease_s"] = 11 - self._config["lease_s"]
        self._context.client.call("PUT", f"{self._work}?replace=true", self._config)

    def restart(self) -> None:
        restart(self._context)

    def fail_over(self) -> None:
        with suppress(NotApplicable):
            stop_leader(self._context, self._name)

    def _draw_jobs(self, tenants: int, finished_bytes: int) -> list[dict[str, Any]]:
        rng, jobs, sizes = self._context.random, [], []
        while finished_bytes > 0:
            sizes.append(int(_JOB_BYTES_MAX ** rng.random()))
            finished_bytes -= sizes[-1]
        for size in (*sizes, *[0] * tenants):
            jobs.append(("done", rng.choice([None, "busy", f"busy-{len(jobs)}"]), size))
        for tenant in range(tenants):
            key, size = f"tenant-{self._count + tenant}", rng.choice([0, 10, 200_000 // tenants])
            jobs += [("retry", key, size)] * (1 + rng.choice([1, 1, 2]))
            jobs += [("delayed", key, size)] * (tenant % 4 == 0)
        rng.shuffle(jobs)
        drawn, failed_keys = [], set()
        for fate, key, size in jobs:
            self._count += 1
            is_blocked = fate == "retry" and key in failed_keys and self._config["order"] == "key"
            payload = f"{'blocked' if is_blocked else fate} {self._count} {rng.randbytes(size // 2).hex()}"
            job = {"payload": payload, "key": key, "idempotency_key": str(self._count)}
            drawn.append(job | {"delay_s": _DAY_S} if fate == "delayed" else job)
            failed_keys |= {key} if fate == "retry" else set()
        return drawn

    def _publish(self, jobs: list[dict[str, Any]]) -> None:
        batch, size = [], 0
        for job in jobs:
            batch.append(job)
            size += len(job["payload"])
            if size >= _BATCH_BYTES or len(batch) == _BATCH_JOBS or job is jobs[-1]:
                self._publish_batch(batch)
                batch, size = [], 0

    def _publish_batch(self, jobs: list[dict[str, Any]]) -> None:
        content = "".join(json.dumps(job) + "\n" for job in jobs)
        request = {"content": content, "headers": {"Content-Type": "application/x-ndjson"}}

        def is_stored() -> bool:
            response = self._context.client.request("POST", f"{self._topic}/messages", **request)
            receipts = [json.loads(line) for line in response.text.splitlines()]
            if response.is_error or not all("id" in one for one in receipts):
                self._context.log(f"publish: {next(one for one in receipts if 'id' not in one)}")
                return False
            for job, receipt in zip(jobs, receipts, strict=True):
                if not job["payload"].startswith("done"):
                    self._pending[job["payload"]] = receipt["id"]
            return True

        self._context.wait_until("a batch of jobs is stored", is_stored)

    def _pull(self, subscription: str) -> list[dict[str, Any]]:
        body = {"max": _BATCH_JOBS, "wait_s": 0}
        return self._context.client.call("POST", f"{subscription}:pull", body)["messages"]

    def _process(self) -> bool:
        client = self._context.client
        while found := self._pull(self._work):
            for one in found:
                if not one["payload"].startswith(("done", "retry")):
                    raise Violation(f"the job {one['payload'][:20]} was delivered early", "G5")
            for verb, fate, fields in ("ack", "done", {}), ("nack", "retry", {"delay_s": _DAY_S}):
                if ids := [one["ack_id"] for one in found if one["payload"].startswith(fate)]:
                    client.call("POST", f"{self._work}:{verb}", {"ack_ids": ids, **fields})
        stats = client.call("GET", self._work)
        return (stats["backlog"], stats["in_flight"]) == (len(self._pending), 0)

    def _is_clean(self) -> bool:
        """Return True if a new subscription gets exactly the unfinished jobs that have no delay."""
        client, found = self._context.client, set[str]()
        client.call("PUT", self._reader, self._start | {"order": "none", "ack": "none"})
        while messages := self._pull(self._reader):
            found.update(one["payload"] for one in messages)
        client.call("DELETE", self._reader, if_repeated=(404,))
        expected = {one for one in self._pending if not one.startswith("delayed")}
        if found != expected:
            self._context.log(f"{len(found - expected)} kept, {len(expected - found)} missing")
            # Retention needs some time without that subscription.
            self._context.sleep(3)
        return found == expected

    def _await_space(self) -> None:
        """Wait until every node's log is under twice its live bytes plus two windows."""
        context, excess = self._context, dict[str, int]()
        live_bytes = sum(len(payload) + _JOB_OVERHEAD_BYTES for payload in self._pending)

        def is_bounded() -> bool:
            excess.clear()
            for node in context.deployment.running:
                stored_bytes, window_bytes = _log_and_window_bytes(context, node)
                if stored_bytes > 2 * (live_bytes + window_bytes) + _OTHER_BYTES:
                    excess[node.name] = stored_bytes
            return not excess

        try:
            context.wait_until(f"{self._name} frees its finished jobs", is_bounded, 60, "space")
        finally:
            context.log(f"{live_bytes} live bytes; logs above the bound: {excess}")

    def _check_pending(self) -> None:
        client = self._context.client
        delayed = [one for one in self._pending if one.startswith("delayed")]
        for payload in self._context.random.sample(delayed, min(len(delayed), _CHECKED_DELAYS_MAX)):
            if client.call("GET", f"/v1/messages/{self._pending[payload]}")["payload"] != payload:
                raise Violation(f"the pending job {self._pending[payload]} has changed", "G9")
        stats = client.call("GET", self._work)
        if (stats["backlog"], stats["lost"]) != (len(self._pending), 0):
            raise Violation(
                f"{self._name} should have {len(self._pending)} jobs: {stats}", "counts"
            )


def _log_and_window_bytes(context: Context, node: NodeProcess) -> tuple[int, int]:
    found = context.deployment.call("GET", "/v1/tiers", node=node)
    tiers = {one["tier"]: one for one in found["tiers"]}
    window_bytes = min(_WINDOW_BYTES_MAX, tiers["memory"]["capacity_bytes"] // 4)
    return tiers["disk"]["stored_bytes"], window_bytes


@operation(0.7, Uses.USER | Uses.CLUSTER, in_rollback_test=False)
def churn_jobs(context: Context) -> None:
    """Finish jobs around delayed, failed and blocked ones, and then edit, restart or fail over."""
    rng = context.random
    queue = SpaceQueue(
        context, order=rng.choice(["key", "key", "none"]), is_fair=rng.random() < 0.5
    )
    (tenants,) = rng.choices([3, 200, MANY_TENANTS], [70, 27, 3])
    changes = SpaceQueue.keep_running, SpaceQueue.edit, SpaceQueue.restart, SpaceQueue.fail_over
    (change,) = rng.choices(changes, [2, 5, 1, 2])
    # Only a log with small windows can exceed its bound with a moderate number of bytes.
    _, window_bytes = _log_and_window_bytes(context, context.deployment.running[0])
    is_large = window_bytes < _WINDOW_BYTES_MAX // 4 and rng.random() < 0.5
    queue.run(tenants, 4 * window_bytes if is_large else 1 << 19, change)
    queue.delete()
