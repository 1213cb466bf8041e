"""Apply random steps to a few jobs, and compare every interface with a model after each step.

``python -m tests.simulation --jobs`` runs seeds of this workload.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from copy import deepcopy
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Final

import httpx

from sprawl._native import parse_job_id
from sprawl.broker.messages.lookup import format_message_id
from tests.accounting.deployment import Deployment
from tests.simulation.job_checks import Checks
from tests.simulation.job_model import (
    FINISHED,
    MAX_ATTEMPTS,
    UNSETTLED,
    Job,
    JobBatch,
    Model,
    Queue,
)
from tests.simulation.nodes import SimulatedNodes
from tests.support.polling import until

_STEPS: Final = 16
_CLUSTER_STEPS: Final = 10
_JOBS_MAX: Final = 4
_CLUSTER_SEED_INTERVAL: Final = 16
# Longer than any run.
_LONG_S: Final = 3_600
_IDS: Final = ("order-1", "order-2")
_DEBOUNCED_ID: Final = "report"
_DEAD_ARN: Final = "arn:aws:sqs:us-east-1:000000000000:sqs-dead"


def node_count_of(seed: int) -> int:
    """Return the size of a seed's deployment. Four nodes cost several times as much as one."""
    return 1 if seed % _CLUSTER_SEED_INTERVAL else 4


def run_job_lifecycle(seed: int, nodes: SimulatedNodes, folder: Path) -> None:
    run = _Run(nodes, folder, seed)
    try:
        while run.steps_left:
            run.steps_left -= 1
            run.take_step(run.job_steps | run.fault_steps)
    except Exception as error:
        error.add_note("\n".join(["Queues and steps:", *map(str, run.model.queues), *run.log]))
        raise


class _NotApplicableError(Exception):
    """The model has no job for a step."""


class _Run:
    """Each step changes the deployment and the model in the same way."""

    def __init__(self, nodes: SimulatedNodes, folder: Path, seed: int) -> None:
        self.random: Final = Random(seed)
        self.folder: Final = folder
        self.log: Final[list[str]] = []
        self.steps_left = _STEPS if node_count_of(seed) == 1 else _CLUSTER_STEPS
        self.numbers: Final = count(1)
        bucket, settings = folder / "bucket" if self.chance(0.2) else None, {}
        queues = [Queue(name, *map(self.chance, (0.75, 0.5, 0.7))) for name in ("mail", "ocr")]
        if self.chance(0.3):
            queues[1] = Queue("sqs", self.chance(0.75), True, False, is_sqs=True)
            settings["SPRAWL_SQS_PORT"] = "9324"
        self.deployment: Final = Deployment(
            nodes, node_count_of(seed), bucket, seed, settings=settings
        )
        self.call: Final = self.deployment.call
        self.model = Model(queues)
        for queue in queues:
            self.create(queue)
        self.job_steps: Final[dict[Callable[[], None], float]] = {
            self.publish: 5,
            self.replace: 2,
            self.lease: 12,
            self.promote: 2,
            self.cancel: 2,
            self.ack: 6,
            self.nack: 5,
            self.expire_lease: 4,
            self.term: 8,
            self.redrive: 10,
            self.move_sqs_letters: 10,
            self.seek: 1.5,
            self.purge: 0.7,
            self.submit_batch: 1,
            self.resume_batch: 2,
            self.cancel_batch: 0.7,
        }
        self.fault_steps: Final[dict[Callable[[], None], float]] = {
            self.evict: 1.5,
            self.restart: 1,
            self.fail_over: 5,
            self.restore_backup: 0.4,
            self.restore_bucket: 3,
        }

    @property
    def checks(self) -> Checks:
        return Checks(self.deployment, self.model, self.random)

    def create(self, queue: Queue) -> None:
        path, config = f"/v1/subscriptions/{queue.name}", {"history": queue.has_history}
        if queue.is_sqs:
            policy = {"deadLetterTargetArn": _DEAD_ARN, "maxReceiveCount": MAX_ATTEMPTS}
            attributes = {"RedrivePolicy": json.dumps(policy), "VisibilityTimeout": str(_LONG_S)}
            self.call_sqs("CreateQueue", QueueName="sqs-dead")
            self.call_sqs("CreateQueue", QueueName=queue.name, Attributes=attributes)
            self.call("PATCH", path, config)
            return
        topic = {
            "partitions": self.random.choice([1, 3]),
            "retention": {"acknowledged": queue.removes_settled},
            "dedup_window_s": _LONG_S if queue.remembers_keys else 1,
        }
        self.call("PUT", f"/v1/topics/{queue.name}", topic)
        config |= {"order": "none", "lease_s": _LONG_S, "max_attempts": MAX_ATTEMPTS}
        self.call("PUT", path, {"topics": [queue.name], "from": "earliest", **config})

    def take_step(self, weights: dict[Callable[[], None], float]) -> None:
        while True:
            (step,) = self.random.choices(list(weights), list(weights.values()))
            self.log.append(f"{step.__name__}")
            try:
                step()
            except _NotApplicableError:
                self.log.pop()
            else:
                break
        if step in self.fault_steps:
            self.model.seal()
        for batch in self.model.batches.values():
            self.await_batch(batch)
        self.checks.check_all()

    # --- Publishers ---

    def publish(self) -> None:
        queue = self.pick(self.model.queues, len(self.model.jobs) < _JOBS_MAX)
        if queue.is_sqs and self.chance(0.8):
            payload = self.new_name("job")
            sent = self.call_sqs("SendMessage", QueueUrl=queue.name, MessageBody=payload)
            broker_id = format_message_id(parse_job_id(sent["MessageId"]))
            self.add(Job(payload, queue, [broker_id, sent["MessageId"]]))
            return
        header = self.random.choice(["Idempotency-Key", "Sprawl-Header-sprawl-job-id"])
        self.send(queue, {header: self.random.choice(_IDS)} if self.chance(0.9) else {})

    def replace(self) -> None:
        queues = [one for one in self.model.queues if one.remembers_keys]
        queue = self.pick(queues, len(self.model.jobs) <= _JOBS_MAX)
        headers = {"Idempotency-Key": _DEBOUNCED_ID, "Sprawl-On-Duplicate": "replace"}
        for job in self.model.with_key(queue, _DEBOUNCED_ID):
            job.replace()
        self.send(queue, headers | {"Sprawl-Request-Id": self.new_name("request")})
        self.withdraw_replaced_copies(queue)

    def withdraw_replaced_copies(self, queue: Queue) -> None:
        """Pull until the queue is empty, because a replaced copy waits until a pull reaches it."""
        jobs = self.model.jobs_in(queue)
        if any(job.state == "replaced" and job.delivery.is_redriven for job in jobs):
            while self.receive(queue, wait_s=1):
                pass

    def send(self, queue: Queue, headers: dict[str, str]) -> None:
        payload, is_delayed = self.new_name("job"), self.chance(0.15)
        key = headers.get("Idempotency-Key")
        publisher_id = key or headers.get("Sprawl-Header-sprawl-job-id")
        headers |= {"Sprawl-Delay": str(_LONG_S)} if is_delayed else {}
        path = f"/v1/topics/{queue.name}/messages"
        found = self.deployment.request("POST", path, content=payload, headers=headers).json()
        if found.get("code") == "idempotency_conflict" or found.get("duplicate"):
            # The model leaves it to the tests of deduplication when a key is free again.
            assert self.model.with_key(queue, key), found
            raise _NotApplicableError
        assert "id" in found, found
        self.add(Job(payload, queue, [found["id"]], publisher_id, key is not None, is_delayed))

    def add(self, job: Job) -> None:
        self.model.jobs.append(job)
        self.log[-1] += f" {job.payload}={job.ids[0]} ({job.queue.name}, {job.publisher_id}"
        self.log[-1] += f"{', key' * job.has_idempotency_key}{', delayed' * job.is_delayed})"

    def cancel(self) -> None:
        job = self.pick(job for job in self.model.jobs if job.is_recorded)
        path = f"/v1/messages/{self.any_id(job)}:cancel"
        with self.awaiting(job, job.cancel):
            self.call("POST", path, {})

    def promote(self) -> None:
        job = self.pick(job for job in self.model.jobs if job.state == "delayed")
        assert self.call("POST", f"/v1/messages/{self.any_id(job)}:promote", {})["promoted"]
        job.delivery.state = "waiting"

    # --- Workers ---

    def lease(self) -> None:
        queue = self.pick(job.queue for job in self.model.ready_jobs())
        assert self.receive(queue, wait_s=10), "no waiting job was delivered"

    def receive(self, queue: Queue, wait_s: int) -> bool:
        """Lease one job, which must be ready in the model. Return False if none is delivered."""
        if queue.is_sqs:
            page = self.call_sqs("ReceiveMessage", QueueUrl=queue.name, WaitTimeSeconds=wait_s)
            messages, names = page.get("Messages"), ("Body", "ReceiptHandle", "MessageId")
            # Unlike a pull with an id, a receive is not durable at once.
            time.sleep(2)
        else:
            path, headers = f"/v1/subscriptions/{queue.name}:pull", {"Pull-Id": self.new_name("id")}
            page = self.call("POST", path, {"max": 1, "wait_s": wait_s}, headers=headers)
            messages, names = page["messages"], ("payload", "ack_id", "id")
        if not messages:
            return False
        payload, ack_id, message_id = map(messages[0].get, names)
        self.log[-1] += f" {payload}"
        job = next((job for job in self.model.ready_jobs() if job.payload == payload), None)
        assert job is not None, f"{payload} was delivered, but is not ready"
        job.lease(ack_id)
        if not queue.is_sqs:
            assert messages[0].get("job_id", message_id) == job.ids[0], messages
        elif len(job.ids) > 1 and message_id not in job.ids:
            # SQS gives a moved message a new id.
            job.ids.append(message_id)
        return True

    def ack(self) -> None:
        job, result = self.pick_leased(), {"json": self.new_name("result")}
        with self.awaiting(job, lambda: job.acknowledge(result)):
            self.respond(job, "ack", outputs=[result])

    def nack(self) -> None:
        job, error, is_delayed = self.pick_leased(), self.new_name("error"), self.chance(0.3)
        with self.awaiting(job, lambda: job.fail(error, is_delayed=is_delayed)):
            self.respond(job, "nack", reason=error, delay_s=_LONG_S * is_delayed)

    def term(self) -> None:
        job, error = self.pick_leased(), self.new_name("error")
        with self.awaiting(job, lambda: job.fail(error, is_final=True)):
            self.respond(job, "term", reason=error)

    def expire_lease(self) -> None:
        """The worker crashes shortly before its lease ends."""
        job = self.pick_leased()
        with self.awaiting(job, lambda: job.fail(None)):
            self.respond(job, "extend", lease_s=0.1)
            time.sleep(1)
        # Only the periodic write stores an expiry. A restart before that restores the lease.
        time.sleep(1.5)

    def respond(self, job: Job, verb: str, **fields: object) -> None:
        path = f"/v1/subscriptions/{job.queue.name}:{verb}"
        results = self.call("POST", path, {"ack_ids": [job.delivery.ack_id], **fields})["results"]
        assert results == ["ok"] or self.deployment.was_retried, results

    @contextmanager
    def awaiting(self, job: Job, change_model: Callable[[], None]) -> Iterator[None]:
        """If the request in the block ends a job, require that it wakes a caller that waits."""
        job_id, records_count = self.any_id(job), len(job.history)
        change_model()
        # A job that is skipped or replaced has no final record.
        has_ended = any(one.outcome in FINISHED for one in job.history[records_count:])
        if has_ended and self.model.resolve(job_id) == {job}:
            node = self.random.choice(self.deployment.running)
            with closing(HTTPConnection(node.address, node.port, timeout=60)) as connection:
                body = json.dumps({"jobs": [{"id": job_id}], "wait_s": 10})
                connection.request("POST", "/v1/messages:wait", body)
                time.sleep(self.random.choice([0, 0.001, 0.05]))
                yield
                line = connection.getresponse().read()
            assert line, f"the wait for {job_id} has missed the end of its job"
            self.checks.compare_end(job_id, json.loads(line), job)
        else:
            yield
        if job.state == "dead_lettered":
            # A dead letter is stored in the background.
            path = f"/v1/subscriptions/{job.queue.name}"
            until(lambda: not self.call("GET", path)["dead"], interval_s=0.1)

    # --- Operators ---

    def redrive(self) -> None:
        job = self.pick(filter(self.has_one_letter, self.model.jobs))
        path = f"/v1/subscriptions/{job.queue.name}:redrive"
        # A publisher's id would select the dead letters of all jobs that have it.
        ids = [self.random.choice(job.ids)]
        self.log[-1] += f" by {ids[0]}"
        self.call("POST", path, {"id": self.new_name("redrive"), "filter": {"ids": ids}})
        until(lambda: self.call("GET", path)["state"] != "running", interval_s=0.1)
        self.apply_redrive([job])

    def move_sqs_letters(self) -> None:
        dead = [job for job in self.model.jobs if job.queue.is_sqs and job.letters_count]
        self.pick(dead, all(map(self.has_one_letter, dead)))
        self.call_sqs("StartMessageMoveTask", SourceArn=_DEAD_ARN)

        def is_done() -> bool:
            (task,) = self.call_sqs("ListMessageMoveTasks", SourceArn=_DEAD_ARN)["Results"]
            return task["Status"] == "COMPLETED"

        until(is_done, interval_s=0.2)
        self.apply_redrive(dead)

    def apply_redrive(self, jobs: list[Job]) -> None:
        cancelled = [one for one in self.model.batches.values() if one.is_cancelled]
        copy_ids = {one["job_id"]: one["id"] for one in self.checks.list_jobs(jobs[0].queue)}
        for job in jobs:
            is_cancelled = any(job in one.members for one in cancelled)
            job.redrive(copy_ids.get(job.ids[0]), is_cancelled=is_cancelled)
        self.withdraw_replaced_copies(jobs[0].queue)

    @staticmethod
    def has_one_letter(job: Job) -> bool:
        """After a seek, a redrive could start a second delivery beside another one."""
        return job.state == "dead_lettered" and job.letters_count == 1

    def seek(self) -> None:
        queue = self.pick(job.queue for job in self.model.jobs)
        jobs = self.model.jobs_in(queue)
        # A seek back leaves copies alone, and races with the removal of settled messages.
        has_copy = any(job.delivery.is_redriven and job.state in UNSETTLED for job in jobs)
        # The documentation leaves open whether it repeats a finished job that was then replaced.
        has_replaced = any(
            job.is_replaced and (job.state != "replaced" or job.delivery.is_redriven)
            for job in jobs
        )
        is_back = not (has_copy or has_replaced or queue.removes_settled) and self.chance(0.7)
        start = "earliest" if is_back else "latest"
        self.log[-1] += f" to {start}"
        self.call("POST", f"/v1/subscriptions/{queue.name}:seek", {"from": start})
        for job in jobs:
            job.rewind() if is_back else job.skip()

    def purge(self) -> None:
        queue = self.pick(job.queue for job in self.model.jobs)
        self.call("POST", f"/v1/topics/{queue.name}:purge")
        for job in self.model.jobs_in(queue):
            job.purge()

    # --- Job batches ---

    def submit_batch(self) -> None:
        has_room = not self.model.batches and len(self.model.jobs) < _JOBS_MAX - 1
        queue = self.pick(self.model.queues, has_room)
        batch_id = _IDS[0] if self.chance(0.2) else self.new_name("batch")
        ids = {self.new_name("job"): self.random.choice([None, "page", _IDS[1]])}
        ids |= {self.new_name("job"): None} if self.chance(0.5) else {}
        jobs = [
            {
                "topic": queue.name,
                "payload": payload,
                "headers": {"sprawl-job-id": one} if one else {},
            }
            for payload, one in ids.items()
        ]
        policy = self.random.choice(["hold", "continue"])
        body = {"subscription": queue.name, "jobs": jobs, "on_failure": policy}
        then = {"topic": queue.name, "payload": "final"}
        self.call("PUT", f"/v1/job-batches/{batch_id}", body | {"then": then})
        self.log[-1] += f" {batch_id} ({policy})"
        listed = {one["preview"]: one["id"] for one in self.checks.list_jobs(queue)}
        members = [Job(payload, queue, [listed[payload]], one) for payload, one in ids.items()]
        for member in members:
            self.add(member)
        self.model.batches[batch_id] = JobBatch(batch_id, queue, members, policy == "hold")

    def resume_batch(self) -> None:
        batch = self.pick(one for one in self.model.batches.values() if one.state == "held")
        self.call("POST", f"/v1/job-batches/{batch.id}:resume", {})
        batch.holds_on_failure = False

    def cancel_batch(self) -> None:
        batches = self.model.batches.values()
        batch = self.pick(one for one in batches if one.state in {"running", "held"})
        self.call("POST", f"/v1/job-batches/{batch.id}:cancel", {})
        batch.cancel()
        # The members are cancelled after the response.
        time.sleep(1)

    def await_batch(self, batch: JobBatch) -> None:
        """Wait for the outcomes of members, which reach their job batch in the background."""
        found: dict[str, Any] = {}

        def is_current() -> bool:
            found.update(self.call("GET", f"/v1/job-batches/{batch.id}"))
            counts = Counter({name: n for name, n in found["counts"].items() if name != "total"})
            return (found["state"], +counts) == (batch.state, batch.counts)

        def describe() -> str:
            return f"expected {batch.state} with {batch.counts}, found {found}"

        until(is_current, describe, timeout_s=30, interval_s=0.5)
        if batch.state == "completed" and batch.final_job is None:
            batch.complete(job := Job("final", batch.queue, [found["final_job_id"]]))
            self.add(job)

    # --- Storage and faults ---

    def evict(self) -> None:
        """Seal the log, and move the messages of every topic out of memory."""
        queue = self.pick(job.queue for job in self.model.jobs)
        tier = "cloud" if self.deployment.has_bucket and self.chance(0.4) else "disk"
        self.log[-1] += f" to {tier}"
        for topic in self.call("GET", "/v1/topics")["topics"]:
            if topic["name"].startswith(queue.name):
                self.call("POST", "/store/tiers", {"topic": topic["name"], "tier": tier})

    def restart(self) -> None:
        node = self.pick(self.deployment.nodes, bool(self.model.jobs))
        is_graceful = self.chance(0.3) and node not in self.deployment.stopped
        self.deployment.stop(node, is_graceful=is_graceful)
        self.log[-1] += " gracefully" * is_graceful
        self.deployment.start_stopped()

    def fail_over(self) -> None:
        """Kill a node, which stays down until the next restart. The checks run during the election."""
        deployment = self.deployment
        is_possible = len(deployment.running) == 4 and bool(self.model.jobs)
        deployment.stop(self.pick(deployment.nodes, is_possible), is_graceful=False)
        self.model.seal()
        self.checks.check_all()
        time.sleep(5)

    def restore_backup(self) -> None:
        """Take a backup, continue for a step, and return to the backup."""
        node = self.pick(self.deployment.running, bool(self.model.jobs))
        backup = self.folder / self.new_name("backup")
        self.deployment.sprawlctl("backup", "create", backup, "-n", node.url)
        kept = deepcopy(self.model)
        self.take_step(self.job_steps)
        for job, later in zip(kept.jobs, self.model.jobs, strict=False):
            if job.delivery.is_redriven and job.state in UNSETTLED:
                # A receive may have shown the SQS id of a copy that is in the backup.
                job.ids = later.ids
        kept.lost_ids += [one for one in self.model.ids() if one not in kept.ids()]
        self.model = kept
        self.log.append("(the restore)")
        self.deployment.restore(self.new_name("restored"), "backup", "restore", backup)

    def restore_bucket(self) -> None:
        node = self.pick(
            self.deployment.running, self.deployment.has_bucket and self.steps_left < 8
        )
        # What is written after the upload is lost, such as the last checkpoint of a redrive.
        time.sleep(3)
        self.deployment.sprawlctl("tier", "move", "--to", "cloud", "-n", node.url)
        time.sleep(2)
        cluster_id = self.call("GET", "/v1/cluster")["cluster_id"]
        self.deployment.restore(
            self.new_name("restored"), "tier", "restore", "--cluster", cluster_id
        )
        for job in self.model.jobs:
            job.is_unindexed = True
        # Every lookup now scans the bucket, which is expensive.
        self.steps_left = min(self.steps_left, 2)

    # --- Helpers ---

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def new_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self.numbers)}"

    def pick[T](self, choices: Iterable[T], is_possible: bool = True) -> T:
        """Return a random subject for the current step, or abandon the step."""
        if not is_possible or not (choices := list(choices)):
            raise _NotApplicableError
        chosen = self.random.choice(choices)
        self.log[-1] += f" {getattr(chosen, 'payload', None) or getattr(chosen, 'name', '')}"
        return chosen

    def pick_leased(self) -> Job:
        return self.pick(job for job in self.model.jobs if job.state == "leased")

    def any_id(self, job: Job) -> str:
        ids = [one for one in self.model.ids() if self.model.resolve(one) == {job}]
        return self.random.choice([one for one in ids if one not in self.model.batches])

    def call_sqs(self, action: str, **fields: object) -> dict[str, Any]:
        def attempt() -> httpx.Response | None:
            node = self.random.choice(self.deployment.running)
            url = f"http://{node.address}:{node.settings['SPRAWL_SQS_PORT']}"
            headers = {"X-Amz-Target": f"AmazonSQS.{action}"}
            response = httpx.post(url, json=fields, headers=headers, timeout=60)
            return None if response.is_server_error else response

        response = until(attempt, interval_s=0.2)
        assert response.is_success, f"{action} failed: {response.text}"
        return response.json()
