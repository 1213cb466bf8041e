"""Scripted runs of the SQS API, with crashes, stalled syncs and long waits.

``SPRAWL_SQS_SEED`` selects other crashes during redrives.
"""

import json
import os
import time
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Final

import httpx

from sprawl._native import parse_job_id, slot_of
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.nodes.sharded import slot_rows
from tests.support.polling import until

_FIFO: Final = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
_STALL_S: Final = 2
_DEAD_ARN: Final = "arn:aws:sqs:us-east-1:000000000000:dead"


class _Sqs:
    """A client that retries like an SDK behind a load balancer."""

    def __init__(self, nodes: SimulatedNodes, nodes_count: int) -> None:
        self.deployment: Final = Deployment(
            nodes, nodes_count, None, 0, settings={"SPRAWL_SQS_PORT": "9324"}
        )
        self.nodes: list[Any] = self.deployment.nodes
        self._turns: Final = count()

    def start(self, node: SimulatedNode, action: str, **fields: object) -> HTTPConnection:
        """Send a request whose response is read later."""
        connection = HTTPConnection(node.address, int(node.settings["SPRAWL_SQS_PORT"]), timeout=60)
        connection.request("POST", "/", json.dumps(fields), {"X-Amz-Target": f"AmazonSQS.{action}"})
        time.sleep(0.002)
        return connection

    def call(self, action: str, **fields: object) -> dict[str, Any]:
        """Return the body of the first response that an SDK would not retry."""
        for _ in range(300):
            node = self.nodes[next(self._turns) % len(self.nodes)]
            url = f"http://{node.address}:{node.settings['SPRAWL_SQS_PORT']}"
            try:
                response = httpx.post(
                    url, json=fields, headers={"X-Amz-Target": f"AmazonSQS.{action}"}, timeout=60
                )
            except httpx.TransportError:
                if not any(one.is_running() for one in self.nodes):
                    self.restart()
            else:
                if response.status_code < 500:
                    body: dict[str, Any] = response.json()
                    return body
            time.sleep(0.2)
        raise AssertionError(f"{action} kept failing")

    def require(self, action: str, **fields: object) -> dict[str, Any]:
        body = self.call(action, **fields)
        assert "__type" not in body, (action, body)
        return body

    def restart(self) -> None:
        self.deployment.await_kills()
        self.deployment.start_stopped()

    def leader(self, name: str) -> SimulatedNode:
        node_id = slot_rows(self.nodes[0])[slot_of(name, 0)]["leader"]
        return next(node for node in self.nodes if node.name == node_id)

    def counts(self, name: str) -> list[int]:
        """Return the numbers of visible and of leased messages."""
        names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        found = self.require("GetQueueAttributes", QueueUrl=name, AttributeNames=names)
        return [int(found["Attributes"][one]) for one in names]

    def receive(self, name: str) -> list[dict[str, Any]]:
        fields = {"QueueUrl": name, "MaxNumberOfMessages": 10, "WaitTimeSeconds": 1}
        messages: list[dict[str, Any]] = self.require("ReceiveMessage", **fields).get(
            "Messages", []
        )
        return messages


def _fill_queue(sqs: _Sqs, *, batches_count: int, receive_count_max: int) -> None:
    """Create the queue ``q`` with the dead-letter queue ``dead``, and send batches of ten to it."""
    sqs.require("CreateQueue", QueueName="dead")
    policy = json.dumps({"deadLetterTargetArn": _DEAD_ARN, "maxReceiveCount": receive_count_max})
    attributes = {"RedrivePolicy": policy, "VisibilityTimeout": "1"}
    sqs.require("CreateQueue", QueueName="q", Attributes=attributes)
    entries = [{"Id": str(number), "MessageBody": "x"} for number in range(10)]
    for _ in range(batches_count):
        sqs.require("SendMessageBatch", QueueUrl="q", Entries=entries)


def sqs_duplicate_waits_for_the_original(nodes: SimulatedNodes, _: Path) -> None:
    """A repeated deduplication id with another body succeeds only once the original is durable."""
    sqs = _Sqs(nodes, 1)
    sqs.require("CreateQueue", QueueName="q.fifo", Attributes=_FIFO)
    node, ids = sqs.nodes[0], {"MessageGroupId": "g", "MessageDeduplicationId": "1"}
    node.stall_syncs(_STALL_S)
    resumes_s = time.monotonic() + _STALL_S
    sends = [sqs.start(node, "SendMessage", QueueUrl="q.fifo", MessageBody=b, **ids) for b in "ab"]
    for connection in reversed(sends):
        assert connection.getresponse().status == 200
        assert time.monotonic() >= resumes_s
        connection.close()
    assert sqs.counts("q.fifo") == [1, 0]


def sqs_deduplication_lasts_five_minutes(nodes: SimulatedNodes, _: Path) -> None:
    """An id stays taken after its message is deleted, and is freed although its message waits."""
    sqs = _Sqs(nodes, 1)
    sqs.require("CreateQueue", QueueName="q.fifo", Attributes=_FIFO)

    def send_both() -> None:
        for body in ("deleted", "waiting"):
            sqs.require("SendMessage", QueueUrl="q.fifo", MessageBody=body, MessageGroupId="g")

    send_both()
    (first,) = sqs.require("ReceiveMessage", QueueUrl="q.fifo")["Messages"]
    sqs.require("DeleteMessage", QueueUrl="q.fifo", ReceiptHandle=first["ReceiptHandle"])
    time.sleep(290)
    send_both()
    assert sqs.counts("q.fifo") == [1, 0]
    time.sleep(20)
    send_both()
    assert sqs.counts("q.fifo") == [3, 0]


def sqs_retries_complete_interrupted_changes(nodes: SimulatedNodes, _: Path) -> None:
    """A crash at any point of a creation or a deletion leaves nothing that a retry cannot handle."""
    sqs = _Sqs(nodes, 1)
    for events_count in range(1, 40, 4):
        sqs.deployment.kill_later(sqs.nodes[0], events_count)
        sqs.require("CreateQueue", QueueName="q")
        sqs.restart()
        assert sqs.counts("q") == [0, 0]
        sqs.require("SendMessage", QueueUrl="q", MessageBody="x")
        sqs.deployment.kill_later(sqs.nodes[0], events_count)
        sqs.call("DeleteQueue", QueueUrl="q")
        sqs.restart()
        assert sqs.deployment.request("GET", "/v1/topics/q").status_code == 404


def sqs_fifo_survives_failovers(nodes: SimulatedNodes, _: Path) -> None:
    """Each confirmed send is delivered, once stored and in order, wherever its leader is killed."""
    sqs, name = _Sqs(nodes, 4), "q.fifo"
    sqs.require("CreateQueue", QueueName=name, Attributes=_FIFO | {"VisibilityTimeout": "3"})
    sent, received = {}, {}
    for events_count in (3, 20, 60, 150):
        sqs.deployment.kill_later(sqs.leader(name), events_count)
        for body in (f"{events_count}-{number}" for number in range(5)):
            fields = {"QueueUrl": name, "MessageBody": body, "MessageGroupId": "g"}
            sent[sqs.require("SendMessage", **fields)["MessageId"]] = body
        while sqs.counts(name) != [0, 0]:
            for message in sqs.receive(name):
                received[message["MessageId"]] = message["Body"]
                sqs.call("DeleteMessage", QueueUrl=name, ReceiptHandle=message["ReceiptHandle"])
        sqs.restart()
    assert list(received.items()) == list(sent.items())


def sqs_fifo_batch_keeps_its_group_through_failovers(nodes: SimulatedNodes, _: Path) -> None:
    """A new leader returns nothing of a group until the last lease of its batch has ended."""
    sqs, name = _Sqs(nodes, 4), "q.fifo"
    sqs.require("CreateQueue", QueueName=name, Attributes=_FIFO | {"VisibilityTimeout": "600"})
    unsettled = [str(number) for number in range(40)]
    for body in unsettled:
        sqs.require("SendMessage", QueueUrl=name, MessageBody=body, MessageGroupId="g")

    def settle(message: dict[str, Any], *, is_done: bool) -> None:
        fields = {"QueueUrl": name, "ReceiptHandle": message["ReceiptHandle"]}
        if is_done:
            sqs.require("DeleteMessage", **fields)
            unsettled.remove(message["Body"])
        else:
            sqs.require("ChangeMessageVisibility", **fields, VisibilityTimeout=0)

    random = Random(int(os.environ.get("SPRAWL_SQS_SEED", "0")))
    for is_graceful in (False, True, False, False):
        batch = sqs.receive(name)
        assert [one["Body"] for one in batch] == unsettled[:10], batch
        first, *others = batch
        random.shuffle(others)
        settle(first, is_done=False)
        for message in others[:4]:
            settle(message, is_done=random.random() < 0.7)
        sqs.deployment.stop(sqs.leader(name), is_graceful=is_graceful)
        for at, message in enumerate(others[4:]):
            assert sqs.receive(name) == []
            assert sqs.counts(name) == [len(unsettled) - 5 + at, 5 - at]
            settle(message, is_done=random.random() < 0.7)
        sqs.restart()


def sqs_old_handles_delete_after_a_failover(nodes: SimulatedNodes, _: Path) -> None:
    """The first handles delete their messages at a new leader, before and after its first receive."""
    sqs = _Sqs(nodes, 4)
    _fill_queue(sqs, batches_count=1, receive_count_max=100)
    entries = [
        {"Id": str(number), "ReceiptHandle": message["ReceiptHandle"]}
        for number, message in enumerate(sqs.receive("q"))
    ]
    time.sleep(2)
    sqs.require("ReceiveMessage", QueueUrl="q", MaxNumberOfMessages=3, VisibilityTimeout=600)
    time.sleep(2)
    sqs.deployment.stop(sqs.leader("q"), is_graceful=False)
    assert "Failed" not in sqs.require("DeleteMessageBatch", QueueUrl="q", Entries=entries[::2])
    counts = sqs.counts("q")
    assert sum(counts) == 5, counts
    assert sqs.receive("q")
    assert "Failed" not in sqs.require("DeleteMessageBatch", QueueUrl="q", Entries=entries[1::2])
    sqs.restart()
    time.sleep(5)
    assert (sqs.counts("q"), sqs.receive("q")) == ([0, 0], [])


def sqs_timeouts_do_not_wait_for_each_other(nodes: SimulatedNodes, _: Path) -> None:
    """Messages that always time out become dead letters together, instead of one per timeout."""
    sqs = _Sqs(nodes, 3)
    _fill_queue(sqs, batches_count=10, receive_count_max=3)
    began_s, received = time.monotonic(), 0
    while sqs.counts("dead") != [100, 0]:
        received += len(sqs.receive("q"))
        assert time.monotonic() - began_s < 15
    assert received == 300


def sqs_move_task_survives_a_failover(nodes: SimulatedNodes, _: Path) -> None:
    """A task moves each message once, and the new leader of its queue lists it."""
    sqs = _Sqs(nodes, 3)
    _fill_queue(sqs, batches_count=1, receive_count_max=1)
    sqs.receive("q")
    until(lambda: sqs.counts("dead") == [10, 0])
    leader = sqs.leader("dead")
    other = next(node for node in sqs.nodes if node is not leader)
    task = {"SourceArn": _DEAD_ARN}
    connection = sqs.start(other, "StartMessageMoveTask", **task, MaxNumberOfMessagesPerSecond=1)
    assert connection.getresponse().status == 200
    connection.close()
    time.sleep(3)
    sqs.deployment.stop(leader, is_graceful=False)

    def statuses() -> list[str]:
        return [one["Status"] for one in sqs.require("ListMessageMoveTasks", **task)["Results"]]

    until(lambda: statuses() == ["COMPLETED"], statuses, interval_s=1)
    counts = sqs.counts("dead"), sqs.counts("q")
    assert counts == ([0, 0], [10, 0]), counts
    sqs.require("DeleteQueue", QueueUrl="dead")
    sqs.require("CreateQueue", QueueName="dead")
    assert statuses() == [], "a queue has inherited the tasks of a deleted one"


def sqs_redrive_is_a_move(nodes: SimulatedNodes, _: Path) -> None:
    """A crash during a redrive neither loses a letter nor leaves it for a move task to run again."""
    sqs, random = _Sqs(nodes, 4), Random(int(os.environ.get("SPRAWL_SQS_SEED", "0")))
    call = sqs.deployment.call
    _fill_queue(sqs, batches_count=1, receive_count_max=1)
    jobs = {one["job_id"] for one in call("GET", "/v1/subscriptions/q/messages")["messages"]}
    for number in range(6):
        while sqs.counts("dead") != [len(jobs), 0]:
            sqs.receive("q")
        (deleted,) = sqs.require("ReceiveMessage", QueueUrl="dead")["Messages"]
        sqs.require("DeleteMessage", QueueUrl="dead", ReceiptHandle=deleted["ReceiptHandle"])
        jobs = {one for one in jobs if parse_job_id(one) != parse_job_id(deleted["MessageId"])}
        sqs.deployment.kill_later(sqs.leader(random.choice(["q", "dead"])), random.randrange(60))
        call("POST", "/v1/subscriptions/q:redrive", {"id": str(number), "limit": 3})
        sqs.restart()
        until(lambda: call("GET", "/v1/subscriptions/q:redrive")["state"] == "done", interval_s=1)
        counts = sqs.counts("dead"), sqs.counts("q")
        assert counts == ([len(jobs) - 3, 0], [3, 0]), counts
        sqs.require("StartMessageMoveTask", SourceArn=_DEAD_ARN)
        until(lambda: sqs.counts("dead") == [0, 0], interval_s=1)
        listed = call("GET", "/v1/subscriptions/q/messages")["messages"]
        assert sorted(one["job_id"] for one in listed) == sorted(jobs), listed
        assert len(jobs) == 9 - number


SQS_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        sqs_duplicate_waits_for_the_original,
        sqs_deduplication_lasts_five_minutes,
        sqs_retries_complete_interrupted_changes,
        sqs_fifo_survives_failovers,
        sqs_fifo_batch_keeps_its_group_through_failovers,
        sqs_old_handles_delete_after_a_failover,
        sqs_timeouts_do_not_wait_for_each_other,
        sqs_move_task_survives_a_failover,
        sqs_redrive_is_a_move,
    )
}
