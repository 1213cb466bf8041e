"""Scripted runs that bound everything a queue makes the broker write, under a small disk limit.

The checks measure whole data directories. A new job feature only needs a step in ``_FEATURES``.
"""

import json
import random
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from sprawl.client.replies import REPLY_HEADER, ReplyAddress
from sprawl.limits import HISTORY_DISK_PERCENT, KIB, MIB
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.api.tiers import metric

_LIMIT_BYTES: Final = 16 * MIB
# These files have a fixed size, and are outside the limit.
_FIXED_FILES: Final = ("journal", "reserve")
# LMDB's file never shrinks, and its free pages do not count towards the limit.
_SLACK_BYTES: Final = _LIMIT_BYTES // 4
_RESULT_BYTES: Final = 40 * KIB
_PUBLISH: Final = "/v1/topics/jobs/messages"
_WORK: Final = "/v1/subscriptions/work"

Job = dict[str, Any]


class _Queue:
    """A queue with acknowledged retention and a history. A job's payload starts with its fate."""

    def __init__(self, nodes: SimulatedNodes, count: int, bucket: Path | None = None) -> None:
        settings = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(_LIMIT_BYTES)}
        self.deployment: Final = Deployment(nodes, count, bucket, 0, settings=settings)
        self.call: Final = self.deployment.call
        self._random: Final = random.Random(0)
        self._count = 0
        self.call("PUT", "/v1/topics/jobs", {"partitions": 4, "retention": {"acknowledged": True}})
        self.call(
            "PUT", _WORK, {"topics": ["jobs"], "history": True, "retry": [0], "order": "none"}
        )

    def new_id(self) -> str:
        self._count += 1
        return f"job-{self._count}"

    def text(self, size: int) -> str:
        return self._random.randbytes(size // 2).hex()

    def publish(self, fate: str = "done", job_id: str = "", **headers: str) -> str:
        job_id = job_id or self.new_id()
        self.call("POST", _PUBLISH, content=fate, headers=headers | {"Idempotency-Key": job_id})
        return job_id

    def drain(self) -> None:
        """Settle every job, with a progress value, and with a large result or an error."""
        while self.call("GET", _WORK)["backlog"]:
            jobs: list[Job] = self.call("POST", f"{_WORK}:pull", {"max": 20, "wait_s": 1})[
                "messages"
            ]
            by_verb: dict[str, list[str]] = {}
            for job in jobs:
                is_new = job["attempt"] == 1 and "redrive-origin" not in job.get("headers", {})
                verb = job["payload"][:4] if is_new else "done"
                by_verb.setdefault(verb, []).append(job["ack_id"])
            for verb, ids in by_verb.items():
                progress = [self.text(500)] * len(ids)
                self.call("POST", f"{_WORK}:heartbeat", {"ack_ids": ids, "progress": progress})
                if verb == "done":
                    outputs = [{"json": self.text(_RESULT_BYTES)} for _ in ids]
                    self.call("POST", f"{_WORK}:ack", {"ack_ids": ids, "outputs": outputs})
                else:
                    self.call("POST", f"{_WORK}:{verb}", {"ack_ids": ids, "reason": self.text(200)})
            self.check_size()

    def keep_up(self, features: tuple[Callable[[_Queue], None], ...], rounds_count: int) -> None:
        for _ in range(rounds_count):
            for use in features:
                use(self)
            self.drain()
            time.sleep(1)

    def fill(self) -> None:
        """Publish jobs until they are rejected, also after a pause."""
        # A follower accepts whatever its leaders do, so a cluster fills the replicas of one partition.
        headers = {"Sprawl-Key": "one"} if self.deployment.is_cluster else {}
        publish = partial(self.deployment.request, "POST", _PUBLISH, headers=headers)
        is_full = False
        while not is_full:
            time.sleep(2)
            responses = [publish(content="done" + self.text(64 * KIB)) for _ in range(24)]
            is_full = {one.status_code for one in responses} == {507}

    def check_size(self) -> None:
        for node in self.deployment.running:
            files = [path for path in Path(node.directory).rglob("*") if path.is_file()]
            sizes = [(it.name, 512 * it.stat().st_blocks) for it in files]
            total = sum(size for name, size in sizes if name not in _FIXED_FILES)
            assert total <= _LIMIT_BYTES + _SLACK_BYTES, (node.name, total, sizes)

    def check_result(self) -> None:
        """Run a new job, which must get a history record with its result."""
        job_id = self.publish()
        self.drain()
        time.sleep(3)
        status = self.call("GET", f"/v1/messages/{job_id}:status")
        assert len(json.dumps(status)) > _RESULT_BYTES, status

    def problems(self) -> set[str]:
        time.sleep(3)
        return {one["code"] for one in self.call("GET", "/v1/cluster?load=true")["problems"]}


def _plain_jobs(queue: _Queue) -> None:
    for _ in range(8):
        queue.publish()


def _retry(queue: _Queue) -> None:
    queue.publish("nack")


def _dead_letter(queue: _Queue) -> None:
    queue.publish("term")
    queue.drain()
    queue.call("POST", f"{_WORK}:redrive", {})


def _replacement(queue: _Queue) -> None:
    job_id = queue.publish(**{"Sprawl-Delay": "60"})
    queue.publish(job_id=job_id, **{"Sprawl-On-Duplicate": "replace"})


def _cancellation(queue: _Queue) -> None:
    queue.call("POST", f"/v1/messages/{queue.publish(**{'Sprawl-Delay': '60'})}:cancel", {})


def _abandoned_requests(queue: _Queue) -> None:
    for _ in range(8):
        queue.publish(**{f"Sprawl-Header-{REPLY_HEADER}": ReplyAddress("jobs").header})


def _job_batch(queue: _Queue) -> None:
    job = {"topic": "jobs", "payload": "done"}
    body = {"subscription": "work", "jobs": [job, {"jobs": [job], "then": job}], "then": job}
    queue.call("PUT", f"/v1/job-batches/{queue.new_id()}", body)


_FEATURES: Final = (
    _plain_jobs,
    _retry,
    _dead_letter,
    _replacement,
    _cancellation,
    _abandoned_requests,
    _job_batch,
)


def queue_never_fills_the_disk(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """Workers that keep up get no 507. A backlog does, until it is finished and purged."""
    queue = _Queue(nodes, count)
    deployment = queue.deployment
    queue.call("PUT", "/v1/subscriptions/quiet", {"topics": ["quiet"], "history": True})
    queue.call("POST", "/v1/topics/quiet/messages", content="once")
    (job,) = queue.call("POST", "/v1/subscriptions/quiet:pull", {"wait_s": 5})["messages"]
    queue.call("POST", "/v1/subscriptions/quiet:ack", {"ack_ids": [job["ack_id"]]})

    queue.keep_up(_FEATURES, 20)
    queue.check_result()
    assert queue.call("GET", _WORK)["history_dropped"] == 0
    assert len(deployment.read_all("/v1/topics/quiet.history/messages")) == 1
    assert queue.problems() & {"history_evicted", "outcomes_dropped"} == {"history_evicted"}
    for node in deployment.nodes:
        assert metric(node, "sprawl_history_bytes") <= _LIMIT_BYTES * HISTORY_DISK_PERCENT / 100
    assert any(metric(node, "sprawl_history_evicted_records_total") for node in deployment.nodes)

    # A second subscription keeps the backlog, so the disk stays full while the results arrive.
    queue.call("PUT", "/v1/subscriptions/slow", {"topics": ["jobs"]})
    queue.fill()
    queue.drain()
    dead_count = queue.call("GET", _WORK)["dead_letters"]
    queue.publish("term", Prefer="use-reserve")
    queue.drain()
    assert queue.call("GET", _WORK)["dead_letters"] == dead_count + 1
    assert queue.call("GET", _WORK)["history_dropped"] > 0
    assert "outcomes_dropped" in queue.problems()
    deployment.stop(deployment.nodes[0], is_graceful=False)
    deployment.start_stopped()

    queue.call("DELETE", "/v1/subscriptions/slow")
    queue.call("POST", "/v1/topics/jobs:purge", {})
    time.sleep(10)
    queue.keep_up(_FEATURES, 1)
    queue.check_result()
    assert not any(metric(node, "sprawl_history_pending_bytes") for node in deployment.nodes)


def history_yields_while_the_bucket_is_down(nodes: SimulatedNodes, folder: Path) -> None:
    """No window was or can be uploaded, so the oldest history records must leave the disk."""
    (bucket := folder / "bucket").mkdir(exist_ok=True)
    queue = _Queue(nodes, 1, bucket)
    queue.keep_up((_plain_jobs,), 5)
    queue.deployment.set_bucket_error_rate(2)
    queue.keep_up((_plain_jobs,), 70)
    queue.check_result()
    assert "history_evicted" in queue.problems()

    queue.deployment.set_bucket_error_rate(0)
    time.sleep(120)
    queue.check_result()
    assert not queue.problems() - {"history_evicted", "outcomes_dropped", "disk_nearly_full"}


def uploaded_history_survives_a_bucket_outage(nodes: SimulatedNodes, folder: Path) -> None:
    """Evicting the history's records on disk would also remove those in the bucket."""
    (bucket := folder / "bucket").mkdir(exist_ok=True)
    queue = _Queue(nodes, 1, bucket)
    (node,), first_id = queue.deployment.nodes, queue.publish()
    while not metric(node, "sprawl_cold_messages"):
        queue.keep_up((_plain_jobs,), 1)
    queue.deployment.set_bucket_error_rate(2)
    publish = partial(queue.deployment.request, "POST", _PUBLISH, content="done")
    while all(publish().status_code != 507 for _ in range(8)):
        queue.drain()
        time.sleep(1)
        assert not metric(node, "sprawl_history_evicted_records_total")
    time.sleep(5)

    queue.deployment.set_bucket_error_rate(0)
    time.sleep(120)
    queue.check_result()
    status = queue.call("GET", f"/v1/messages/{first_id}:status")
    assert len(json.dumps(status)) > _RESULT_BYTES, status


DISK_LIMIT_SCENARIOS: Final = {
    "queue_never_fills_one_disk": partial(queue_never_fills_the_disk, count=1),
    "queue_never_fills_four_disks": partial(queue_never_fills_the_disk, count=4),
    "history_yields_while_the_bucket_is_down": history_yields_while_the_bucket_is_down,
    "uploaded_history_survives_a_bucket_outage": uploaded_history_survives_a_bucket_outage,
}
