"""Scripted runs of the cleaner of steps, and of step logs that meet a limit or a fault."""

import asyncio
import time
from functools import partial
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.steps import store
from sprawl.broker.steps.cleaner import StepCleaner
from sprawl.broker.steps.service import Steps
from sprawl.delivery.rpc.messages import MessageState
from sprawl.errors import Expired, Unavailable
from sprawl.limits import KIB, MIB
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.simulation.step_model import Json
from tests.support.polling import until

_DAY_S: Final = 86_400
_CLEANER_PASS_S: Final = 12
_WORK: Final = "/v1/subscriptions/work"
_PUBLISH: Final = "/v1/topics/jobs/messages"
_WAIT: Final = {"name": "approval", "signal": "go"}
_SMALL_DISK: Final = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(16 * MIB)}
_SMALL_MEMORY: Final = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(16 * MIB)}
_NO_DISK: Final = _SMALL_MEMORY | {"SPRAWL_STORAGE_DISK_ENABLED": "false"}


class _Queue:
    """A queue with a history. A job is the message of a pull."""

    def __init__(
        self,
        nodes: SimulatedNodes,
        settings: dict[str, str] | None = None,
        count: int = 1,
        bucket: Path | None = None,
    ) -> None:
        self.deployment: Final = Deployment(nodes, count, bucket, 0, settings=settings)
        self.node: Final = self.deployment.nodes[0]
        self.call: Final = self.deployment.call
        self._random: Final = Random(0)
        self._edits_count = 0
        self.call("PUT", "/v1/topics/jobs", {"discard": "new"})
        self.call("PUT", _WORK, {"topics": ["jobs"], "history": True, "lease_s": 3600})

    def start(self, *steps: str, size: int = 2, **headers: str) -> Json:
        """Publish and lease a job, and store some steps."""
        self.call("POST", _PUBLISH, content="job", headers=headers)
        job = self.pull()
        for name in steps:
            self.store(job, name, size)
        return job

    def pull(self) -> Json:
        (job,) = self.call("POST", f"{_WORK}:pull", {"max": 1, "wait_s": 5})["messages"]
        return job

    def send(self, job: Json, node: object = None, **fields: object) -> Json:
        body = {"jobs": [{"ack_id": job["ack_id"], **fields}]}
        return self.call("POST", f"{_WORK}:steps", body, node=node)["results"][0]

    def text(self, size: int) -> str:
        return self._random.randbytes(size // 2).hex()

    def store(self, job: Json, name: str, size: int = 2) -> None:
        write = {"kind": "step", "name": name, "value": {"json": self.text(size)}}
        assert (found := self.send(job, write=[write]))["result"] == "ok", found

    def suspend(self, job: Json) -> Json:
        assert self.send(job, wait=_WAIT)["result"] == "suspended"
        return job

    def wake(self, job: Json) -> Json:
        self.call("POST", f"/v1/messages/{job['id']}:signal", {"name": "go"})
        return self.pull()

    def settle(self, job: Json, verb: str = "ack") -> Json:
        found = self.call("POST", f"{_WORK}:{verb}", {"ack_ids": [job["ack_id"]]})
        assert found["results"] == ["ok"]
        return job

    def replay(self, job: Json, node: object = None) -> list[str]:
        """Return the names of a leased job's steps, as they are stored."""
        self.empty_cache()
        names = _step_names(page := self.send(job, node, after=0))
        while page.get("has_more"):
            names += _step_names(page := self.send(job, node, after=page["sequence"]))
        return names

    def timeline(self, job: Json) -> list[str]:
        return _step_names(self.call("GET", f"/v1/messages/{job['id']}:timeline"))

    def empty_cache(self) -> None:
        self._edits_count += 1
        self.call("PATCH", _WORK, {"lease_s": 3600 + self._edits_count})

    def pass_days(self, count: float) -> None:
        self.node.step_clock(count * _DAY_S)
        time.sleep(6 + _CLEANER_PASS_S)

    def metric(self, name: str) -> float:
        text = self.deployment.request("GET", "/metrics", headers={"Accept": "text/plain"}).text
        prefix = f"sprawl_subscription_{name}{{"
        return next(float(one.split()[-1]) for one in text.splitlines() if one.startswith(prefix))


def _step_names(page: Json) -> list[str]:
    return [one["name"] for one in page["entries"] if one["kind"] == "step"]


def steps_expire_after_a_week(nodes: SimulatedNodes, _: Path) -> None:
    """Only the jobs that can no longer run lose their steps."""
    queue = _Queue(nodes)
    finished, dead = queue.settle(queue.start("a")), queue.settle(queue.start("a"), "term")
    suspended, slow = queue.suspend(queue.start("a")), queue.suspend(queue.start("a"))
    queue.pass_days(4)
    assert queue.timeline(finished) == ["a"]
    queue.store(woken := queue.wake(slow), "b")
    queue.settle(woken)

    queue.pass_days(4)
    found = [queue.timeline(one) for one in (finished, dead, suspended, slow)]
    assert found == [[], ["a"], ["a"], ["a", "b"]], found

    # For a moment after an edit or a failover, a subscription knows none of its messages.
    async def find_nothing(*_: object, **_options: object) -> MessageState:
        return MessageState("missing")

    with patch("sprawl.broker.explain.delivery.DeliveryExplainer.inspect_message", find_nothing):
        queue.pass_days(4)
        queue.pass_days(4)
    woken = queue.wake(suspended)
    assert queue.replay(woken) == ["a"]
    queue.settle(woken)
    queue.pass_days(4)
    queue.pass_days(4)
    assert queue.timeline(slow) == queue.timeline(suspended) == []

    # A redriven copy outlives a purge of its original.
    queue.call("POST", f"{_WORK}:redrive", {})
    copy = queue.pull()
    queue.call("POST", "/v1/topics/jobs:purge")
    queue.deployment.sprawlctl("tier", "compact", "-n", queue.node.url)
    assert queue.replay(copy) == ["a"]


def job_is_repeated_while_its_steps_expire(nodes: SimulatedNodes, _: Path) -> None:
    """A seek repeats a job after the cleaner has found it finished. No later step is lost."""
    queue, move = _Queue(nodes), StepCleaner._move
    queue.settle(queue.start("a"))
    errors = []

    async def move_and_stall(*arguments: object) -> object:
        errors.append(await move(*arguments))
        await asyncio.sleep(30)
        return errors[-1]

    with patch.object(StepCleaner, "_move", move_and_stall):
        queue.pass_days(6)
        queue.pass_days(2)
        assert errors == [None]
        queue.call("POST", f"{_WORK}:seek", {"from": "earliest"})
        queue.store(job := queue.pull(), "b")
        time.sleep(30)
    assert queue.replay(job) == ["a", "b"]


def steps_keep_to_their_share(nodes: SimulatedNodes, _: Path, settings: dict[str, str]) -> None:
    """The steps of finished jobs never fill the storage, and a suspended job keeps its own."""
    queue = _Queue(nodes, settings)
    suspended, first = queue.suspend(queue.start("a", "b")), queue.settle(queue.start("a"))
    for _ in range(10):
        for _ in range(4):
            queue.settle(queue.start("a", size=500 * KIB))
        time.sleep(_CLEANER_PASS_S)
    assert queue.timeline(first) == []
    assert queue.replay(queue.wake(suspended)) == ["a", "b"]


def large_step_log_is_moved(nodes: SimulatedNodes, _: Path) -> None:
    """The cleaner rewrites a log that exceeds the limit on unsynced bytes."""
    queue, names = _Queue(nodes, _SMALL_MEMORY), list(map(str, range(12)))
    job = queue.start(*names, size=900 * KIB)
    queue.deployment.sprawlctl("tier", "compact", "-n", queue.node.url)
    assert queue.replay(job) == names


def largest_step_log_reaches_every_node(nodes: SimulatedNodes, _: Path) -> None:
    """Steps at their size limit are replayed through any node, also after the cleaner has moved them."""
    queue, names = _Queue(nodes, count=3), list(map(str, range(32)))
    job = queue.start(*names, size=MIB - KIB)
    queue.deployment.sprawlctl("tier", "compact", "-n", queue.node.url)
    for node in queue.deployment.nodes:
        assert queue.replay(job, node) == names


def unreadable_steps_do_not_run_again(nodes: SimulatedNodes, _: Path) -> None:
    """A read error fails the request, and a lost record fails only its own job."""
    queue = _Queue(nodes)
    job, other = queue.start("a", "b"), queue.start()
    body = {"jobs": [{"ack_id": one["ack_id"], "after": 0} for one in (job, other)]}
    queue.empty_cache()
    with patch.object(store, "read_at", side_effect=Unavailable("no leader", code="no_leader")):
        response = queue.deployment.try_once("POST", f"{_WORK}:steps", queue.node, 10, json=body)
        assert response.status_code == 503, response.text
    assert queue.replay(job) == ["a", "b"]
    queue.empty_cache()
    with patch.object(store, "read_at", side_effect=Expired("a gap", code="message_expired")):
        lost, intact = queue.call("POST", f"{_WORK}:steps", body)["results"]
    assert (lost["result"], intact["result"]) == ("rejected", "ok")
    assert f"the steps of job {job['id']} are lost: a gap" in lost["error"]["detail"]
    assert queue.call("POST", f"/v1/messages/{job['id']}:cancel", {})


def new_jobs_need_no_search(nodes: SimulatedNodes, _: Path, count: int) -> None:
    """A search can read every index on the disk. Only the jobs that an earlier owner had need one."""
    queue = _Queue(nodes, count=count)
    jobs = [queue.start("a")]
    forbid_searches = patch.object(store.StepStore, "_find_newest", side_effect=AssertionError)
    with forbid_searches:
        jobs.append(queue.start("a"))
    assert queue.replay(jobs[0]) == ["a"]
    time.sleep(_CLEANER_PASS_S)
    with forbid_searches:
        jobs.append(queue.start("a"))
    assert _step_names(queue.send(jobs[1], after=0)) == ["a"]
    assert list(map(queue.replay, jobs)) == [["a"]] * 3


def cancelled_request_delays_no_other(nodes: SimulatedNodes, _: Path) -> None:
    """A request is cancelled while it waits for a commit, and the idle node has no later commit."""
    queue = _Queue(nodes)
    job = queue.start()
    write = {"kind": "step", "name": "a", "value": {"json": 1}}
    for fields in {"after": 0}, {"write": [write]}:
        body = {"jobs": [{"ack_id": job["ack_id"], **fields}]}
        with patch.object(DiskWaits, "synced", side_effect=asyncio.CancelledError):
            queue.deployment.try_once("POST", f"{_WORK}:steps", queue.node, 1, json=body)
        time.sleep(30)
        started_s = time.monotonic()
        assert queue.send(job, after=0)["result"] == "ok"
        assert time.monotonic() - started_s < 0.1


def steps_drain_a_full_disk(nodes: SimulatedNodes, _: Path) -> None:
    """A backlog fills the disk. Its jobs still store their steps, and so can finish."""
    queue = _Queue(nodes, _SMALL_DISK)
    queue.call("PUT", "/v1/topics/jobs", {"retention": {"acknowledged": True}})

    def publish() -> int:
        return queue.deployment.request("POST", _PUBLISH, content=queue.text(200 * KIB)).status_code

    while publish() != 507:
        time.sleep(0.1)
    queue.store(job := queue.pull(), "a")
    queue.settle(queue.wake(queue.suspend(job)))
    while queue.call("GET", _WORK)["backlog"]:
        queue.store(job := queue.pull(), "a")
        queue.settle(job)
    until(lambda: publish() != 507, timeout_s=120, interval_s=5)


def suspended_job_raises_no_alarm(nodes: SimulatedNodes, _: Path, count: int) -> None:
    """It has no age and no diagnosis, also with a job behind it. It ages from its wake-up."""
    queue = _Queue(nodes)
    jobs = [queue.suspend(queue.start(**{"Sprawl-Key": str(one)})) for one in range(count)]
    queue.call("POST", _PUBLISH, content="blocked", headers={"Sprawl-Key": "0"})
    queue.deployment.stop(queue.node, is_graceful=False)
    queue.deployment.start_stopped()
    queue.pass_days(3)
    queue.settle(queue.start())
    assert not queue.call("POST", f"{_WORK}:pull", {"wait_s": 10})["messages"]
    found = queue.call("GET", _WORK)
    assert (found["backlog"], found["dead"], found["diagnosis"]) == (count + 1, 0, None), found
    assert queue.metric("oldest_unacked_age_seconds") == 0
    assert queue.call("GET", f"/v1/messages/{jobs[-1]['id']}:status")["error"] is None

    queue.call("POST", f"/v1/messages/{jobs[-1]['id']}:signal", {"name": "go"})
    time.sleep(100)
    assert 50 < queue.metric("oldest_unacked_age_seconds") <= 110
    assert queue.metric("due_messages") > 0


def restore_from_the_bucket_follows_the_cleaner(nodes: SimulatedNodes, folder: Path) -> None:
    """The bucket gets a purge within seconds, but a rewrite only a day later."""
    queue = _Queue(nodes, bucket=folder / "bucket")
    waiting = queue.suspend(queue.start("a", "b"))
    queue.deployment.sprawlctl("tier", "move", "--to", "cloud", "-n", queue.node.url)
    for _ in range(2):
        queue.pass_days(3.6)
    time.sleep(120)
    cluster_id = queue.call("GET", "/v1/cluster")["cluster_id"]
    queue.deployment.restore("restored", "tier", "restore", "--cluster", cluster_id)
    assert queue.replay(queue.wake(waiting)) == ["a", "b"]


def restore_wakes_a_signalled_job(nodes: SimulatedNodes, folder: Path) -> None:
    """The backup falls between the commits of a signal and of the wake-up."""
    queue = _Queue(nodes)
    queue.call("PUT", "/v1/topics/unsubscribed", {})
    queue.call("PATCH", _WORK, {"topics": ["jobs", "unsubscribed"]})
    strays = []
    for _ in range(5):
        queue.call("POST", "/v1/topics/unsubscribed/messages", content="job")
        strays.append(queue.suspend(queue.pull()))
    signalled, other, _ = (queue.suspend(queue.start("a")) for _ in range(3))
    queue.call("POST", f"/v1/messages/{other['id']}:signal", {"name": "unrelated"})
    with patch.object(Steps, "wake"):
        for job in (signalled, *strays):
            queue.call("POST", f"/v1/messages/{job['id']}:signal", {"name": "go"})
    queue.call("PATCH", _WORK, {"topics": ["jobs"]})
    queue.deployment.sprawlctl("backup", "create", folder / "backup", "-n", queue.node.url)
    queue.deployment.restore("restored", "backup", "restore", folder / "backup")
    time.sleep(_CLEANER_PASS_S)
    (woken,) = queue.call("POST", f"{_WORK}:pull", {"max": 3, "wait_s": 5})["messages"]
    assert (woken["id"], woken["attempt"]) == (signalled["id"], 1)
    assert [one["kind"] for one in queue.send(woken, wait=_WAIT)["entries"]] == ["received"]


STEP_SCENARIOS: Final = {
    **{
        one.__name__: one
        for one in (
            steps_expire_after_a_week,
            job_is_repeated_while_its_steps_expire,
            large_step_log_is_moved,
            largest_step_log_reaches_every_node,
            unreadable_steps_do_not_run_again,
            cancelled_request_delays_no_other,
            steps_drain_a_full_disk,
            restore_from_the_bucket_follows_the_cleaner,
            restore_wakes_a_signalled_job,
        )
    },
    "steps_keep_to_their_disk_share": partial(steps_keep_to_their_share, settings=_SMALL_DISK),
    "steps_keep_to_their_memory_share": partial(steps_keep_to_their_share, settings=_NO_DISK),
    "suspended_job_raises_no_alarm": partial(suspended_job_raises_no_alarm, count=1),
    "many_suspended_jobs_raise_no_alarm": partial(suspended_job_raises_no_alarm, count=270),
    "new_jobs_need_no_search": partial(new_jobs_need_no_search, count=1),
    "new_jobs_need_no_search_in_a_cluster": partial(new_jobs_need_no_search, count=3),
}
