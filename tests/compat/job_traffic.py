"""A client of the job history, job batches, replacement, key overrides and the SQS API.

Each round leaves a job batch open, a replaceable job waiting and messages in the SQS queues. Round
2N ends those of round N, so state that one version has written is often continued by the other.
"""

import itertools
import time
from collections import defaultdict

import httpx

from tests.compat.cases import read
from tests.compat.sqs_queues import sqs_request
from tests.support.polling import until

_NAME, _TOPIC, _FINALS = "lifecycle", "lifecycle.jobs", "lifecycle.finals"
_SUBSCRIPTION = f"/v1/subscriptions/{_NAME}"
_STANDARD_QUEUE, _FIFO_QUEUE = "lifecycle-sqs", "lifecycle-sqs.fifo"
_GROUPS_COUNT = 8
_DEADLINE_S = 180


class JobTraffic:
    """Sends each request to the next node, and repeats it until one responds.

    The topic of the standard SQS queue is the only one that the pattern ``*`` matches.
    """

    def __init__(self, nodes, *, has_standard_queue=True):
        self._nodes = nodes
        self._turns = itertools.count()
        self.receipts = []
        """The broker id of each round's plain job."""
        self._acknowledged, self._delivered = set(), set()
        queues = [_FIFO_QUEUE, *[_STANDARD_QUEUE] * has_standard_queue]
        # The message ids of each body, in the order of their first receive.
        self._received = {queue: defaultdict(set) for queue in queues}

    def set_up(self):
        self._call("PUT", f"/v1/topics/{_TOPIC}", {"partitions": 4, "dedup_window_s": 3_600})
        config = {"topics": [_TOPIC], "history": True, "lease_s": 5, "max_attempts": 0}
        self._call("PUT", _SUBSCRIPTION, config)
        for queue in self._received:
            fifo = {"FifoQueue": "true"} if queue == _FIFO_QUEUE else {}
            self._sqs("CreateQueue", QueueName=queue, Attributes={"VisibilityTimeout": "5"} | fifo)

    def run_round(self):
        number = len(self.receipts)
        receipt = self._publish(f"plain-{number}", f"plain-{number}")
        self._replace(number, "old", delay_s=3_600)
        self._submit_batch(number)
        for queue in self._received:
            self._send_to_queue(queue, number)
        if number % 2 == 0:
            self._release(number // 2)
            self._receive(1)
        self._work()
        self.receipts.append(receipt)

    def finish(self):
        """End all open work, and check that each job ran and has its result."""
        rounds = range(len(self.receipts))
        for number in rounds[(len(rounds) + 1) // 2 :]:
            self._release(number)
        kinds = ("plain", "new", "member", "paused", "after-nested")
        jobs = {f"{kind}-{number}" for kind in kinds for number in rounds}

        def is_drained():
            self._work()
            return self._delivered >= jobs and self._call("GET", _SUBSCRIPTION)["backlog"] == 0

        until(is_drained, lambda: jobs - self._delivered, timeout_s=_DEADLINE_S)
        assert self._delivered == jobs
        for number, receipt in enumerate(self.receipts):
            self._until_result(receipt, f"plain-{number}")
            self._until_result(f"debounced-{number}", f"new-{number}")
            batch = self._call("GET", f"/v1/job-batches/batch-{number}?wait_s=60")
            assert (batch["state"], batch["total_counts"]["succeeded"]) == ("completed", 3), batch
        finals = read(self._nodes[0], _FINALS, allow_gaps=True)[0]
        assert sorted(int(one["payload"]) for one in finals) == list(rounds)
        assert self._call("GET", _SUBSCRIPTION)["history_dropped"] == 0
        self._check_queues(rounds)

    def _publish(self, job_id, payload, **fields):
        body = {"payload": payload, "key": job_id, "idempotency_key": job_id, **fields}
        headers = {"Content-Type": "application/x-ndjson"}
        return self._call("POST", f"/v1/topics/{_TOPIC}/messages", body, headers=headers)["id"]

    def _replace(self, number, version, **fields):
        payload = f"{version}-{number}"
        fields |= {"on_duplicate": "replace", "request_id": payload}
        self._publish(f"debounced-{number}", payload, **fields)

    def _pause(self, number, *, is_paused):
        body = {"key": f"paused-{number}", "paused": is_paused}
        self._call("PATCH", f"{_SUBSCRIPTION}/keys", body)

    def _submit_batch(self, number):
        """Submit a job batch whose nested one waits for a paused key."""

        def job(kind):
            return {"topic": _TOPIC, "payload": f"{kind}-{number}", "key": f"{kind}-{number}"}

        self._pause(number, is_paused=True)
        jobs = [job("member"), {"jobs": [job("paused")], "then": job("after-nested")}]
        then = {"topic": _FINALS, "payload": str(number)}
        body = {"subscription": _NAME, "jobs": jobs, "then": then}
        self._call("PUT", f"/v1/job-batches/batch-{number}", body)

    def _release(self, number):
        self._replace(number, "new")
        self._pause(number, is_paused=False)

    def _work(self):
        """Acknowledge the waiting jobs, each with its payload as its result."""
        messages = self._call("POST", f"{_SUBSCRIPTION}:pull", {"max": 100})["messages"]
        payloads = [message["payload"] for message in messages]
        assert self._acknowledged.isdisjoint(payloads), "a settled job was delivered again"
        self._delivered.update(payloads)
        if messages:
            body = {
                "ack_ids": [message["ack_id"] for message in messages],
                "outputs": [{"json": payload} for payload in payloads],
            }
            results = self._call("POST", f"{_SUBSCRIPTION}:ack", body)["results"]
            self._acknowledged.update(itertools.compress(payloads, map("ok".__eq__, results)))

    def _until_result(self, job_id, payload):
        def status():
            return self._call("GET", f"/v1/messages/{job_id}:status")

        until(lambda: status()["result"] == {"json": payload}, status)

    def _send_to_queue(self, queue, number):
        fields = {"MessageBody": str(number), "MessageGroupId": str(number % _GROUPS_COUNT)}
        if queue == _FIFO_QUEUE:
            fields["MessageDeduplicationId"] = str(number)
        self._sqs("SendMessage", queue, **fields)

    def _receive(self, count):
        for queue, received in self._received.items():
            found = self._sqs("ReceiveMessage", queue, MaxNumberOfMessages=count)
            for message in found.get("Messages", []):
                received[int(message["Body"])].add(message["MessageId"])
                self._sqs("DeleteMessage", queue, ReceiptHandle=message["ReceiptHandle"])

    def _check_queues(self, rounds):
        """Check that every message arrives, and that those of the FIFO queue are in order and unique."""

        def has_all():
            self._receive(10)
            return all(one.keys() == set(rounds) for one in self._received.values())

        until(has_all, lambda: self._received, timeout_s=_DEADLINE_S)
        fifo = self._received[_FIFO_QUEUE]
        assert all(len(message_ids) == 1 for message_ids in fifo.values())
        for group in range(_GROUPS_COUNT):
            numbers = [number for number in fifo if number % _GROUPS_COUNT == group]
            assert numbers == sorted(numbers)

    def _call(self, method, path, body=None, **options):
        def send(node):
            return httpx.request(method, node.url + path, json=body, timeout=70, **options)

        return self._retry(send, {503, 504})

    def _sqs(self, action, queue=None, **fields):
        def send(node):
            return httpx.post(**sqs_request(node, action, queue, **fields), timeout=70)

        return self._retry(send, {500, 503})

    def _retry(self, send, retried_statuses):
        deadline_s = time.monotonic() + _DEADLINE_S
        while True:
            try:
                response = send(self._nodes[next(self._turns) % len(self._nodes)])
            except httpx.TransportError as error:
                problem = repr(error)
            else:
                if response.status_code not in retried_statuses:
                    assert response.is_success, (response.request.content, response.text)
                    return response.json() if response.content else None
                problem = response.text
            assert time.monotonic() < deadline_s, problem
            time.sleep(0.05)
