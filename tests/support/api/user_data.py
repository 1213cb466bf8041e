"""Workloads that put a marker in every field that a user can supply, and then remove it.

A workload is a generator. It stores its markers, yields, and then takes the steps that "Erase data"
in docs/topics.md lists for them. Its code after a second ``yield`` checks what must have survived.
Markers with the label ``live`` must stay. Add a workload for each feature that stores user data.
"""

import hashlib
import secrets
from base64 import b64encode

import httpx

from sprawl._native import encode_batch
from tests.sqs.support import connect
from tests.support.api.calls import ask, call, payloads, retry_unavailable, store
from tests.support.api.compaction import send
from tests.support.api.imports import SOURCE
from tests.support.polling import until
from tests.support.storage.markers import marker

WORKLOADS = []
RECORD_KINDS = set()
"""The record kinds in ``$sys.subscriptions`` whose user data the workloads cover."""


def workload(*record_kinds):
    def register(function):
        WORKLOADS.append(function)
        RECORD_KINDS.update(record_kinds)
        return function

    return register


class User:
    """A client that remembers the labels of its markers."""

    def __init__(self, node):
        self.node = node
        self.labels = set()

    def mark(self, label):
        label = "live" if label.startswith("live") else label
        self.labels.add(label)
        return marker(label)

    def call(self, method, path, **body):
        response = call(self.node, method, path, **body)
        return response.json() if response.content else None

    def subscribe(self, name, *topics, **settings):
        settings = {"topics": topics, "from": "earliest", "history": True, **settings}
        self.call("PUT", f"subscriptions/{name}", lease_s=600, **settings)

    def publish(self, topic, label):
        """Publish a job with a marker in each field, and return its publisher's id."""
        headers = {
            "Idempotency-Key": self.mark(f"{label}_id"),
            "Sprawl-Key": self.mark(f"{label}_key"),
            f"Sprawl-Header-{self.mark(f'{label}_header_name')}": self.mark(f"{label}_header"),
            "Content-Type": f"text/plain; note={self.mark(f'{label}_content_type')}",
        }
        store(self.node, topic, self.mark(f"{label}_payload"), headers=headers)
        return headers["Idempotency-Key"]

    def pull(self, name, count=1, worker="worker"):
        """Lease ``count`` jobs, and return their ack ids."""
        url, ack_ids = f"{self.node.url}/v1/subscriptions/{name}:pull", []
        while len(ack_ids) < count:
            body = {"wait_s": 30, "max": count - len(ack_ids)}
            response = retry_unavailable(
                lambda body=body: httpx.post(
                    url, json=body, headers={"Worker-Name": worker}, timeout=60
                )
            )
            messages = response.raise_for_status().json()["messages"]
            assert messages
            ack_ids += (one["ack_id"] for one in messages)
        return ack_ids

    def settle(self, name, verb, ack_ids, **fields):
        self.call("POST", f"subscriptions/{name}:{verb}", ack_ids=ack_ids, **fields)

    def run_job(self, name, topic, label):
        """Publish a job that fails once and then returns a result. Return its publisher's id."""
        job_id = self.publish(topic, label)
        ack_ids = self.pull(name, worker=self.mark(f"{label}_worker"))
        # A progress value is kept only in memory, so its label is never expected in a file.
        self.settle(name, "heartbeat", ack_ids, progress=[marker("progress")])
        self.settle(name, "nack", ack_ids, reason=self.mark(f"{label}_error"), delay_s=0)
        result = b64encode(self.mark(f"{label}_result").encode()).decode()
        self.settle(name, "ack", self.pull(name), outputs=[{"base64": result}])
        until(lambda: self.result(job_id))
        return job_id

    def status(self, job_id):
        url = f"{self.node.url}/v1/messages/{job_id}:status"
        return retry_unavailable(lambda: httpx.get(url, timeout=60))

    def result(self, job_id):
        return self.status(job_id).json().get("result")

    def count(self, topic):
        response = retry_unavailable(lambda: httpx.get(f"{self.node.url}/v1/topics/{topic}"))
        return response.json().get("messages")

    def purge(self, topic, **body):
        return self.call("POST", f"topics/{topic}:purge", **body)


@workload()
def finished_jobs(user):
    user.call("PUT", "topics/orders", partitions=4)
    user.subscribe("billing", "orders")
    for _ in range(2):
        user.run_job("billing", "orders", "job")
    yield
    user.purge("orders")
    assert user.count("billing.history") == 0
    yield


@workload()
def history_of_several_topics(user):
    user.subscribe("shared", "first", "kept", "deleted", "last")
    purged = [user.run_job("shared", "first", "first")]
    kept = [user.run_job("shared", "kept", "live")]
    purged.append(user.run_job("shared", "deleted", "deleted_topic"))
    kept.append(user.run_job("shared", "kept", "live"))
    purged.append(user.run_job("shared", "last", "last"))
    yield
    user.call("DELETE", "topics/deleted")
    for topic in ("deleted", "last", "first"):
        user.purge(topic)

    def check():
        assert all(map(user.result, kept))
        for job_id in purged:
            found = user.status(job_id)
            assert found.status_code in {404, 410}, found.text
        listed = ask(user.node, "/v1/subscriptions/shared/messages?state=acknowledged")["messages"]
        assert [one["publisher_id"] for one in listed] == kept
        stored = ask(user.node, "/v1/topics/shared.history/messages?from=earliest")["messages"]
        assert [one["headers"]["sprawl-job-id"] for one in stored] == [kept[0]] * 2 + [kept[1]] * 2

    check()
    yield
    check()


@workload()
def topic_that_a_subscription_has_gained(user):
    user.subscribe("growing", "older")
    kept = user.run_job("growing", "older", "live")
    user.call("PATCH", "subscriptions/growing", topics=["older", "newer"])
    user.run_job("growing", "newer", "added_topic")
    yield
    user.purge("newer")
    assert len(payloads(user.node, "growing.history")) == 2
    yield
    assert user.result(kept)


@workload()
def finished_jobs_behind_a_waiting_one(user):
    """Cleaning keeps the record with a batch's smallest TTL, and a partition's last settled one."""
    user.call("PUT", "topics/queue", retention={"acknowledged": True})
    user.subscribe("queue", "queue", history=False, order="none")
    waiting, ttl = user.mark("live"), [(b"\1", (86_400).to_bytes(4))]
    records = [
        (None, waiting.encode(), None, 1),
        (None, user.mark("smallest_ttl").encode(), ttl, 1),
    ]
    send(user.node, "queue", encode_batch(records), 0)
    user.publish("queue", "last_settled")
    first, *finished = user.pull("queue", 3)
    user.settle("queue", "nack", [first], delay_s=3600)
    yield
    user.settle("queue", "ack", finished)
    yield
    assert payloads(user.node, "queue") == [waiting]
    last = f"{user.node.url}/v1/messages/{ask(user.node, '/v1/topics/queue')['topic_id']}-0-2"
    assert retry_unavailable(lambda: httpx.get(last)).status_code in {404, 410}


@workload()
def filter_of_a_dead_letter_purge(user):
    user.subscribe("filtered", "filtered")
    selection = {
        "ids": [user.mark("filter_id")],
        "key": user.mark("filter_key"),
        "headers": {user.mark("filter_header_name"): user.mark("filter_header")},
    }
    path = "subscriptions/filtered:purge-dead-letters"
    job = user.call("POST", path, id="once", filter=selection)
    yield
    yield
    assert user.call("POST", path, id="once", filter=selection)["started"] == job["started"]


@workload()
def histories_of_earlier_subscriptions(user):
    user.subscribe("removed", "a")
    user.subscribe("edited", "b")
    user.run_job("removed", "a", "deleted_subscription")
    user.run_job("edited", "b", "removed_topic")
    user.call("DELETE", "subscriptions/removed")
    user.call("PATCH", "subscriptions/edited", topics=["c"])
    kept = user.run_job("edited", "c", "live")
    yield
    user.purge("a")
    user.purge("b")
    assert (user.count("removed.history"), user.count("edited.history")) == (0, 2)
    yield
    assert user.result(kept)


@workload("PROGRESS", "SHARD_PROGRESS", "PROGRESS_PAGE")
def errors_of_waiting_retries(user):
    """The retries that stay keep their pages in use."""
    user.subscribe("retrying", "retries", order="none")
    for label in ("retry", "live"):
        records = [(None, user.mark(f"{label}_job").encode(), None, 1) for _ in range(150)]
        send(user.node, "retries", encode_batch(records), 0)
        ack_ids = user.pull("retrying", 150)
        user.settle("retrying", "nack", ack_ids, reason=user.mark(f"{label}_error"), delay_s=3600)
    yield
    user.purge("retries", below=[150])
    yield
    waiting = ask(user.node, "/v1/subscriptions/retrying/messages?limit=200")["messages"]
    assert len(waiting) == 150
    assert "mark-live" in user.status(waiting[0]["id"]).json()["error"]


@workload("PROGRESS", "SHARD_PROGRESS", "PROGRESS_PAGE")
def outcomes_that_the_history_has_not_accepted(user):
    """A mirror rejects every record until it is promoted."""
    user.call("PUT", "topics/stuck.history", mirror=SOURCE)
    user.subscribe("stuck", "queued", "queued-kept")
    job_ids = []
    for topic, label in (("queued", "queued"), ("queued-kept", "live")):
        job_ids.append(user.publish(topic, label))
        result = {"json": user.mark(f"{label}_result") + "." * 20_000}
        user.settle("stuck", "ack", user.pull("stuck"), outputs=[result])
    assert user.count("stuck.history") == 0
    yield
    user.purge("queued")
    yield
    user.call("POST", "topics/stuck.history:promote")
    until(lambda: user.result(job_ids[1]))
    assert user.count("stuck.history") == 1


@workload()
def dead_letters_and_redriven_copies(user):
    for name in ("redriving", "abandoned"):
        user.subscribe(name, name)
        user.publish(name, name)
        user.settle(name, "term", user.pull(name), reason=user.mark(f"{name}_error"))
        until(lambda name=name: user.count(f"{name}.dead"))
        user.call("POST", f"subscriptions/{name}:redrive")
    ack_ids = user.pull("redriving")
    user.pull("abandoned")
    yield
    user.settle("redriving", "ack", ack_ids, outputs=[{"json": marker("redriven_result")}])
    user.call("POST", "subscriptions/redriving:purge-dead-letters")
    until(lambda: user.count("redriving.dead") == 0)
    user.call("DELETE", "subscriptions/abandoned")
    for topic in ("redriving", "abandoned", "abandoned.dead"):
        user.purge(topic)
    yield


@workload()
def steps_signals_and_output(user):
    """The jobs are finished or suspended. A suspended job of another topic shares their records' topic."""

    def suspend(name, topic, label):
        job_id = user.publish(topic, label)
        (ack_id,) = user.pull(name)
        value = {"json": user.mark(f"{label}_step_value")}
        write = [
            {"kind": "step", "name": user.mark(f"{label}_step"), "value": value},
            {"kind": "output", "value": {"json": user.mark(f"{label}_output")}},
        ]
        signal = {"name": user.mark(f"{label}_signal"), "id": user.mark(f"{label}_signal_id")}
        user.call("POST", f"messages/{job_id}:signal", value=value, **signal)
        job = {"ack_id": ack_id, "write": write, "wait": {"name": "wait", "signal": "go"}}
        user.call("POST", f"subscriptions/{name}:steps", jobs=[job])
        return job_id

    user.subscribe("flows", "flows-purged", "flows-kept", "flows-deleted")
    user.subscribe("dropped", "flows-dropped")
    finished = suspend("flows", "flows-purged", "finished_flow")
    user.call("POST", f"messages/{finished}:signal", name="go")
    user.settle("flows", "ack", user.pull("flows"))
    kept = suspend("flows", "flows-kept", "live")
    suspend("flows", "flows-purged", "suspended_flow")
    suspend("flows", "flows-deleted", "deleted_flow")
    suspend("dropped", "flows-dropped", "dropped_flow")
    yield
    user.call("DELETE", "topics/flows-deleted")
    user.call("DELETE", "subscriptions/dropped")
    for topic in ("flows-purged", "flows-deleted", "flows-dropped"):
        user.purge(topic)
    yield
    kinds = [one["kind"] for one in user.status(kept).json()["timeline"]["entries"]]
    assert kinds == ["signal", "step", "wait"]


@workload("JOB_BATCH")
def job_batch(user):
    user.subscribe("members", "members")
    batch_id = user.mark("job_batch_id")
    final = {"topic": "finals", "key": user.mark("final_key"), "payload": user.mark("final_job")}
    jobs = [{"topic": "members", "payload": user.mark("member")}]
    user.call("PUT", f"job-batches/{batch_id}", subscription="members", jobs=jobs, then=final)
    yield
    user.settle("members", "ack", user.pull("members"))
    until(lambda: ask(user.node, f"/v1/job-batches/{batch_id}")["state"] == "completed")
    user.call("DELETE", f"job-batches/{batch_id}")
    user.purge("members")
    user.purge("finals")
    yield


@workload("REPLY")
def reply(user):
    secret = secrets.token_hex(32)
    user.call("PUT", "topics/requests")
    path = f"topics/requests/replies/{hashlib.sha256(secret.encode()).hexdigest()}"
    user.call("PUT", path, json=user.mark("reply"))
    yield
    # The compaction would otherwise wait for it to expire.
    user.call("POST", "topics/requests/replies:receive", secret=secret)
    yield


@workload("KEY_OVERRIDE")
def paused_key_with_a_backlog(user):
    user.subscribe("tenants", "tenants", fair=True)
    key = user.mark("paused_key")
    user.call("PATCH", "subscriptions/tenants/keys", key=key, paused=True)
    for _ in range(3):
        store(user.node, "tenants", user.mark("backlog"), headers={"Sprawl-Key": key})
    user.call("POST", "subscriptions/tenants:pull", wait_s=0)
    yield
    user.purge("tenants")
    user.call("PATCH", "subscriptions/tenants/keys", key=key, paused=False)
    yield


@workload("SCHEDULE")
def schedule(user):
    fields = {name: user.mark(f"schedule_{name}") for name in ("payload", "key")}
    headers = {"note": user.mark("schedule_header")}
    user.call(
        "PUT", "schedules/daily", topic="scheduled", every_s=86_400, headers=headers, **fields
    )
    user.call("POST", "schedules/daily:run")
    yield
    user.call("DELETE", "schedules/daily")
    user.purge("scheduled")
    yield


@workload("TRANSACTIONAL_ID", "KEY_RESERVATIONS", "RECEIPT_INDEX", "RECEIPTS")
def transaction(user):
    messages = [{"topic": one, "payload": user.mark("transaction")} for one in ("debit", "credit")]
    # Only a hash of the key is stored.
    headers = {"Idempotency-Key": marker("transaction_key")}
    url = f"{user.node.url}/v1/transactions"
    retry_unavailable(
        lambda: httpx.post(url, json={"messages": messages}, headers=headers, timeout=60)
    ).raise_for_status()
    yield
    user.purge("debit")
    user.purge("credit")
    yield


@workload()
def compressed_batches(user):
    for codec, name in enumerate(("gzip", "snappy", "lz4", "zstd"), 1):
        # The repeats make the codec replace parts of each marker by references.
        value = ("mark- " * 20 + user.mark(name) * 20).encode()
        send(user.node, "compressed", encode_batch([(None, value, None, 1)], codec), 0)
    yield
    user.purge("compressed")
    yield


@workload()
def sqs_message(user):
    sqs = connect(user.node)
    url = sqs.create_queue(QueueName="mail.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]
    sqs.send_message(
        QueueUrl=url,
        MessageBody=user.mark("sqs_body"),
        MessageGroupId=user.mark("sqs_group"),
        MessageDeduplicationId=user.mark("sqs_id"),
        MessageAttributes={
            "text": {"DataType": "String", "StringValue": user.mark("sqs_text")},
            "bytes": {"DataType": "Binary", "BinaryValue": user.mark("sqs_bytes").encode()},
        },
    )
    assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
    yield
    sqs.purge_queue(QueueUrl=url)
    sqs.close()
    yield
