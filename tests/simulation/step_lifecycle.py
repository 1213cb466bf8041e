"""Run jobs with steps, waits and output under random faults, and check what the broker has confirmed.

``python -m tests.simulation --job-steps`` runs seeds of this workload.
"""

import json
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from copy import deepcopy
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

import httpx

from sprawl._hot import step_table
from sprawl._native import slot_of
from sprawl.broker.steps import cleaner
from tests.accounting.deployment import Deployment
from tests.simulation.http import Parser, encode_request
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.simulation.step_model import STAGE_KINDS, Attempt, Job, Json
from tests.support.polling import until

_ACTIONS: Final = 70
_CLUSTER_ACTIONS: Final = 50
_CLUSTER_SEED_INTERVAL: Final = 8
_JOBS_MAX: Final = 3
_LEASE_S: Final = 12
_TOPIC: Final = "orders"
# With each of these values, a few small jobs reach code that otherwise needs a large load.
_LOWER_LIMITS: Final = (
    (step_table, {"STEPS_CACHE_BYTES": 0}),
    (step_table, {"_CHAIN_RECORDS_MIN": 3}),
    (step_table, {"_RECORD_BYTES": 100}),
    (cleaner, {"STEPS_DISK_PERCENT": 0, "_INTERVAL_S": 0.5, "_GROWTH": 1}),
)


def node_count_of(seed: int) -> int:
    """Return the size of a seed's deployment."""
    return 1 if seed % _CLUSTER_SEED_INTERVAL else 4


def run_step_lifecycle(seed: int, nodes: SimulatedNodes, folder: Path) -> None:
    run = _Run(nodes, folder, seed)
    try:
        for _ in range(_ACTIONS if node_count_of(seed) == 1 else _CLUSTER_ACTIONS):
            run.act(run.job_actions | run.fault_actions)
        run.finish_jobs()
    except Exception as error:
        error.add_note("\n".join(["Actions:", *run.log]))
        raise


class _NotApplicableError(Exception):
    """There is no subject for an action."""


class _Run:
    """The publishers, workers, readers and operators of one queue."""

    def __init__(self, nodes: SimulatedNodes, folder: Path, seed: int) -> None:
        self.random: Final = Random(seed)
        self.folder: Final = folder
        self.log: Final[list[str]] = []
        self.numbers: Final = count(1)
        self.jobs: dict[str, Job] = {}
        self.attempts: list[Attempt] = []
        self.sent: list[tuple[Attempt, Json]] = []
        for module, values in _LOWER_LIMITS:
            if self.chance(0.5):
                patch.multiple(module, **values).start()
                self.log.append(str(values))
        bucket = folder / "bucket" if self.chance(0.3) else None
        self.deployment: Final = Deployment(nodes, node_count_of(seed), bucket, seed)
        self.call: Final = self.deployment.call
        self.name: Final = self.choose_subscription_name()
        self.path: Final = f"/v1/subscriptions/{self.name}"
        topic = {
            "partitions": self.random.choice([1, 2]),
            "retention": {"acknowledged": self.chance(0.5)},
        }
        self.call("PUT", f"/v1/topics/{_TOPIC}", topic)
        config = {"topics": [_TOPIC], "history": True, "lease_s": _LEASE_S, "max_attempts": 100}
        order = self.random.choice([{"order": "none"}, {"order": "key"}, {"fair": True}])
        self.call("PUT", self.path, config | order | {"retry": [0]})
        self.job_actions: Final[dict[Callable[[], None], float]] = {
            self.publish: 6,
            self.lease: 12,
            self.work: 40,
            self.signal: 5,
            self.follow_output: 5,
            self.fail: 3,
            self.kill_worker: 3,
            self.work_after_the_lease: 4,
            self.repeat_request: 4,
            self.redrive: 1.5,
            self.promote: 1,
        }
        self.fault_actions: Final[dict[Callable[[], None], float]] = {
            self.interrupt_request: 7,
            self.edit: 1,
            self.evict: 1,
            self.compact: 0.5,
            self.restart: 1,
            self.restore_backup: 0.3,
            self.restore_bucket: 0.5,
        }

    def choose_subscription_name(self) -> str:
        """In a cluster, return one whose owner does not lead the first partition."""
        names = (f"work{number}" for number in count())
        other = self.leader_of(_TOPIC) if self.deployment.is_cluster else None
        return next(one for one in names if self.leader_of(one) is not other)

    def leader_of(self, name: str) -> SimulatedNode:
        nodes = self.deployment.nodes
        if not self.deployment.is_cluster:
            return nodes[0]
        slot, rows = slot_of(name, 0), self.call("GET", "/v1/slots")["slots"]
        leader = next(one["leader"] for one in rows if one["start"] <= slot < one["end"])
        return next((one for one in nodes if one.name == leader), nodes[0])

    def act(self, weights: dict[Callable[[], None], float]) -> None:
        while True:
            (action,) = self.random.choices(list(weights), list(weights.values()))
            self.log.append(action.__name__)
            try:
                return action()
            except _NotApplicableError:
                self.log.pop()

    def finish_jobs(self) -> None:
        """Send only the missing signals. Every job must then finish without a promotion."""
        self.log.append("(the end)")
        self.deployment.start_stopped()
        for job in self.jobs.values():
            while job.lacks_signals:
                self.send_signal(job)
        self.start_redrive()
        while not all(job.is_complete for job in self.jobs.values()):
            if running := [one for one in self.attempts if one.is_running]:
                self.continue_attempt(running[0])
            else:
                waiting = [job for job in self.jobs.values() if not job.is_complete]
                assert self.pull(_LEASE_S + 15), (
                    f"no job is delivered, although these wait: {waiting}"
                )

    # --- Publishers and readers ---

    def publish(self) -> None:
        self.pick([None], sum(not job.is_complete for job in self.jobs.values()) < _JOBS_MAX)
        name = self.new_name("job")
        headers = {"Idempotency-Key": name, "Sprawl-Key": name}
        found = self.call("POST", f"/v1/topics/{_TOPIC}/messages", content=name, headers=headers)
        stages = self.random.choices(STAGE_KINDS, (4, 3, 1), k=self.random.randint(2, 5))
        self.jobs[name] = Job(name, found["id"], stages)
        self.log[-1] += f" {self.jobs[name]}"

    def signal(self) -> None:
        self.send_signal(self.pick_job())

    def send_signal(self, job: Job) -> None:
        value = self.new_name("signal")
        body = {"name": "go", "value": {"json": value}, "id": value}
        self.call("POST", f"/v1/messages/{job.id}:signal", body)
        job.signals.append(value)

    def follow_output(self) -> None:
        self.read_events(self.pick_job())

    def read_events(self, job: Job, seconds: float = 0.2) -> None:
        """Connect like a browser that has lost its connection, and read for a moment."""
        node, headers = self.pick(self.deployment.running), {"Last-Event-ID": job.last_event_id}
        path = f"/v1/messages/{job.id}:output"
        with closing(_send(node, "GET", path, headers=headers)) as connection:
            time.sleep(seconds)
            while connection.is_readable and (data := connection.recv(1 << 30)):
                job.apply_events(data.decode())

    # --- Workers ---

    def lease(self) -> None:
        self.pick(job for job in self.jobs.values() if not job.is_complete and not self.runs(job))
        self.pull(0.2)

    def runs(self, job: Job) -> bool:
        return any(one.job is job and one.is_running for one in self.attempts)

    def pull(self, wait_s: float) -> bool:
        body, headers = {"max": 1, "wait_s": wait_s}, {"Pull-Id": self.new_name("pull")}
        found = self.call("POST", f"{self.path}:pull", body, headers=headers)["messages"]
        for message in found:
            job = self.jobs[message["payload"]]
            for earlier in self.attempts:
                earlier.has_ended |= earlier.job is job
            self.attempts.append(Attempt(job, message["ack_id"], next(self.numbers)))
            self.log[-1] += f" {job.name} as attempt {self.attempts[-1].id}"
        return bool(found)

    def work(self) -> None:
        self.continue_attempt(self.pick_attempt())

    def continue_attempt(self, attempt: Attempt) -> None:
        if (request := attempt.next_request()) is not None:
            self.send_request(attempt, request)
            return
        self.check_stored_entries(attempt.job)
        self.settle(attempt, "ack")

    def send_request(self, attempt: Attempt, request: Json) -> None:
        self.sent.append((attempt, request))
        (result,) = self.call("POST", f"{self.path}:steps", {"jobs": [request]})["results"]
        self.log[-1] += f"\n  {attempt.id}: {request.get('write') or request.get('wait')} {result}"
        attempt.apply_result(request, result)

    def check_stored_entries(self, job: Job) -> None:
        """Check a job just before its ack, after which the cleaner may remove its log."""
        job.check_timeline(
            self.call("GET", f"/v1/messages/{job.id}:timeline?values=true")["entries"]
        )

        # A lookup is slow after a restore from the bucket, and during an election.
        for seconds in (0.2, 1, 2, 5, 10):
            if not job.has_all_output:
                self.read_events(job, seconds)
        assert job.has_all_output, f"the output of {job} is {job.output}"
        job.is_complete = True

    def settle(self, attempt: Attempt, verb: str, **fields: object) -> None:
        body = {"ack_ids": [attempt.ack_id], **fields}
        results = self.call("POST", f"{self.path}:{verb}", body)["results"]
        attempt.has_stopped = True
        attempt.has_ended |= results == ["ok"] and verb != "extend"

    def fail(self) -> None:
        self.settle(self.pick_attempt(), "nack")

    def kill_worker(self) -> None:
        """Stop a worker shortly before its lease expires. Its last request may still be under way."""
        attempt = self.pick_attempt()
        if (request := attempt.next_request()) is not None:
            self.sent.append((attempt, request))
        self.settle(attempt, "extend", lease_s=0.1)

    def work_after_the_lease(self) -> None:
        """A worker continues that has not noticed the end of its lease."""
        attempt = self.pick(one for one in self.attempts if one.has_ended)
        self.deliver(attempt, attempt.stale_request())

    def repeat_request(self) -> None:
        """A request arrives late, or for a second time."""
        self.deliver(*self.pick(self.sent[-8:]))

    def deliver(self, attempt: Attempt, request: Json) -> None:
        (result,) = self.call("POST", f"{self.path}:steps", {"jobs": [request]})["results"]
        self.log[-1] += f" {attempt.id} #{request['number']}: {result['result']}"
        attempt.check_lease(result)

    # --- Operators ---

    def redrive(self) -> None:
        self.settle(self.pick_attempt(), "term")
        if self.chance(0.7):
            self.start_redrive()

    def start_redrive(self) -> None:
        until(lambda: not self.call("GET", self.path)["dead"], interval_s=0.2)
        path = f"{self.path}:redrive"
        self.call("POST", path, {"id": self.new_name("redrive")})
        until(lambda: self.call("GET", path)["state"] != "running", interval_s=0.2)

    def promote(self) -> None:
        """Deliver suspended jobs although their waits continue."""
        self.call("POST", f"{self.path}:retry", {})

    def edit(self) -> None:
        self.call("PATCH", self.path, {"max_attempts": 100 + next(self.numbers)})

    def evict(self) -> None:
        """Move all messages out of memory, and empty the cache of steps."""
        tier = "cloud" if self.deployment.has_bucket and self.chance(0.5) else "disk"
        for node in self.deployment.running:
            self.deployment.sprawlctl("tier", "move", "--to", tier, "-n", node.url)
        self.edit()

    def compact(self) -> None:
        deployment = self.deployment
        node = self.pick(deployment.running, deployment.running == deployment.nodes)
        deployment.sprawlctl("tier", "compact", "-n", node.url)

    # --- Faults ---

    def interrupt_request(self) -> None:
        """Inject a fault during a worker's request or a signal without an id, or send both at once."""
        deployment, job = self.deployment, self.pick_job()
        attempt = next((one for one in self.attempts if one.job is job and one.is_running), None)
        request = attempt and attempt.next_request()
        if len(deployment.running) < len(deployment.nodes):
            deployment.start_stopped()
        victim = self.leader_of(self.random.choice([self.name, _TOPIC]))
        faults = ["none", "edit", "crash", *["isolate"] * deployment.is_cluster]
        fault, node = self.pick(faults), self.pick(deployment.running)
        self.log[-1] += f" {fault} at {victim.name}"
        if fault == "crash":
            deployment.kill_later(victim, self.random.randrange(25))
        elif fault == "edit":
            victim.stall_syncs(0.1)
        steps = request and _send(node, "POST", f"{self.path}:steps", json={"jobs": [request]})
        value, signal = self.new_name("signal"), None
        time.sleep(self.random.choice([0, 0.001, 0.003]))
        if (not request or self.chance(0.6)) and node.is_running():
            body = {"name": "go", "value": {"json": value}}
            signal = _send(node, "POST", f"/v1/messages/{job.id}:signal", json=body)
        time.sleep(self.random.choice([0, 0.001, 0.003, 0.02]))
        if fault == "edit":
            self.edit()
        elif fault == "isolate":
            deployment.isolate(victim)
        if signal is not None:
            job.apply_signal_response(value, _receive(signal))
        deployment.await_kills()
        if request:
            if self.chance(0.5):
                self.send_request(attempt, request)
            else:
                self.sent.append((attempt, request))
                self.settle(attempt, "extend", lease_s=0.1)
            steps.close()

    def restart(self) -> None:
        self.deployment.start_stopped()
        self.deployment.stop(self.pick(self.deployment.nodes), is_graceful=self.chance(0.3))
        self.deployment.start_stopped()

    def restore_backup(self) -> None:
        """Take a backup, continue for a while, and return to the backup."""
        self.pick_job()
        self.deployment.start_stopped()
        backup = self.folder / self.new_name("backup")
        self.deployment.sprawlctl("backup", "create", backup, "-n", self.deployment.nodes[0].url)
        kept = deepcopy(self.jobs)
        for _ in range(5):
            self.act(self.job_actions)
        self.log.append("(the restore)")
        self.jobs, self.attempts, self.sent = kept, [], []
        self.deployment.restore(self.new_name("restored"), "backup", "restore", backup)

    def restore_bucket(self) -> None:
        deployment = self.deployment
        self.pick(self.jobs, deployment.has_bucket)
        deployment.start_stopped()
        # What is written after the upload is lost.
        time.sleep(3)
        for node in deployment.nodes:
            deployment.sprawlctl("tier", "move", "--to", "cloud", "-n", node.url)
        time.sleep(2)
        cluster_id = self.call("GET", "/v1/cluster")["cluster_id"]
        self.attempts, self.sent = [], []
        deployment.restore(self.new_name("restored"), "tier", "restore", "--cluster", cluster_id)

    # --- Helpers ---

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def new_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self.numbers)}"

    def pick[T](self, choices: Iterable[T], is_possible: bool = True) -> T:
        """Return a random subject for the current action, or abandon the action."""
        if not is_possible or not (choices := list(choices)):
            raise _NotApplicableError
        return self.random.choice(choices)

    def pick_job(self) -> Job:
        job = self.pick(one for one in self.jobs.values() if not one.is_complete)
        self.log[-1] += f" {job.name}"
        return job

    def pick_attempt(self) -> Attempt:
        attempt = self.pick(one for one in self.attempts if one.is_running)
        self.log[-1] += f" {attempt.job.name}"
        return attempt


def _send(node: SimulatedNode, method: str, path: str, **options: Any) -> Any:
    """Send a request without waiting, and return its connection."""
    connection = socket.create_connection((node.address, node.port), 60)
    connection.sendall(encode_request(httpx.Request(method, node.url + path, **options)))
    return connection


def _receive(connection: Any) -> Json | None:
    """Return the body of a response, or None if the connection fails first."""
    with closing(connection):
        try:
            return json.loads(Parser(connection).read_response().read())
        except EOFError, OSError:
            return None
