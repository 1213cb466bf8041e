"""A job queue in which a few jobs stay pending among many that finish."""

import json
import random
import time
from base64 import b64encode
from itertools import batched

import httpx

from tests.support.api.calls import ask, call, retry_unavailable
from tests.support.api.subscriptions import respond, subscribe
from tests.support.api.tiers import metric, partition
from tests.support.polling import until

MIB = 1 << 20
MONTH_S = 30 * 86_400
JOB_BYTES = 4_000
JOBS_PER_REQUEST = 200
# Removal takes about three seconds, and the smallest disk limit must hold their messages.
BYTES_PER_S_MAX = 4 * MIB


def limits(disk_mib, window_mib=4):
    """Return the settings of a node with this disk limit and window size."""
    return {
        "SPRAWL_STORAGE_DISK_MAX_SIZE": str(disk_mib * MIB),
        "SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(4 * window_mib * MIB),
    }


def log_bytes(node):
    """Return the size that counts towards the node's disk limit."""
    return metric(node, "sprawl_disk_used_bytes")


def message_count(node, topic):
    """Return the number of messages that a topic with one partition stores in all tiers."""
    return sum(tier["messages"] for tier in partition(node, topic)["tiers"].values())


class ScatteredJobs:
    """The topic and subscription ``jobs``. Each pending job shares its batch with finished ones."""

    def __init__(self, node, partitions=1, **settings):
        self.node = node
        self.pending = {}
        """The message id of each pending job, by its payload."""
        self.published_bytes = 0
        self._count = 0
        self._random = random.Random(0)
        config = {"partitions": partitions, "retention": {"acknowledged": True}}
        retry_unavailable(lambda: call(node, "PUT", "topics/jobs", **config))
        subscribe(node, "jobs", name="jobs", retry=[43_200], **settings)

    @property
    def live_bytes(self):
        return sum(map(len, self.pending))

    def add_waiting_tenants(self, count):
        """Give each of ``count`` keys a job that awaits a retry, and one that waits behind it."""
        with httpx.Client(base_url=f"{self.node.url}/v1/", timeout=60) as http:
            for tenants in batched(range(count), JOBS_PER_REQUEST, strict=False):
                jobs = [
                    {"payload": f"{kind} tenant {tenant}", "key": str(tenant)}
                    for tenant in tenants
                    for kind in ("retry", "blocked")
                ]
                self._publish(http, jobs)
                self._process(http, len(tenants))

    def run(self, size_bytes, pending_count, **fields):
        """Publish and process jobs. Of those that stay, half are delayed and half await a retry."""
        requests_count = -(-size_bytes // (JOB_BYTES * JOBS_PER_REQUEST))
        total = requests_count * JOBS_PER_REQUEST
        staying = {0, *self._random.sample(range(1, total), pending_count - 1)}
        started_s = time.monotonic()
        with httpx.Client(base_url=f"{self.node.url}/v1/", timeout=60) as http:
            for first in range(0, total, JOBS_PER_REQUEST):
                due_s = started_s + first * JOB_BYTES / BYTES_PER_S_MAX
                until(lambda due_s=due_s: time.monotonic() >= due_s)
                numbers = range(first, first + JOBS_PER_REQUEST)
                jobs = [self._new_job(stays=at in staying) | fields for at in numbers]
                self._publish(http, jobs)
                self._process(http, sum("delay_s" not in job for job in jobs))

    def _new_job(self, *, stays):
        self._count += 1
        kind = "done" if not stays else ("delayed", "retry")[self._count % 2]
        noise = b64encode(self._random.randbytes(JOB_BYTES)).decode()
        job = {"payload": f"{kind} {self._count} {noise}"[:JOB_BYTES]}
        return job | {"delay_s": MONTH_S} if kind == "delayed" else job

    def _publish(self, http, jobs):
        response = http.post(
            "topics/jobs/messages",
            content="".join(json.dumps(job) + "\n" for job in jobs),
            headers={"Content-Type": "application/x-ndjson"},
        )
        assert response.status_code == 200, (self.published_bytes, response.text)
        for job, line in zip(jobs, response.text.splitlines(), strict=True):
            receipt = json.loads(line)
            assert "id" in receipt, (self.published_bytes, receipt)
            if not job["payload"].startswith("done"):
                self.pending[job["payload"]] = receipt["id"]
        self.published_bytes += sum(len(job["payload"]) for job in jobs)

    def _process(self, http, count):
        messages = self._pull(http, count)
        for verb, kind in (("ack", "done"), ("nack", "retry")):
            if ids := [one["ack_id"] for one in messages if one["payload"].startswith(kind)]:
                response = http.post(f"subscriptions/jobs:{verb}", json={"ack_ids": ids})
                assert response.json() == {"results": ["ok"] * len(ids)}

    def _pull(self, http, count):
        messages = []

        def has_all():
            body = {"max": count - len(messages), "wait_s": 1}
            response = http.post("subscriptions/jobs:pull", json=body)
            assert response.status_code in {200, 503, 504}, response.text
            messages.extend(response.json().get("messages", ()))
            return len(messages) == count

        until(has_all, f"{count} jobs are delivered")
        return messages

    def finish_pending(self, payloads=None):
        """Make pending jobs due, and check that exactly those are delivered, unchanged."""
        payloads = list(self.pending if payloads is None else payloads)
        with httpx.Client(base_url=f"{self.node.url}/v1/", timeout=60) as http:
            for first in range(0, len(payloads), 100):
                some = payloads[first : first + 100]
                for payload in some:
                    url = f"messages/{self.pending.pop(payload)}:promote"
                    response = retry_unavailable(lambda url=url: http.post(url, json={}))
                    assert response.status_code == 200, response.text
                messages = self._pull(http, len(some))
                assert sorted(one["payload"] for one in messages) == sorted(some)
                respond(self.node, "ack", *messages, name="jobs")
        stats = ask(self.node, "/v1/subscriptions/jobs")
        assert (stats["backlog"], stats["lost"]) == (len(self.pending), 0)

    def read(self, node=None):
        """Return the payloads of a plain read, which must report no gap."""
        found, query = [], "from=earliest"
        while True:
            page = ask(node or self.node, f"/v1/topics/jobs/messages?{query}&limit=1000")
            assert not page.get("gaps"), page["gaps"]
            if not page["messages"]:
                return found
            found += (one["payload"] for one in page["messages"])
            query = f"from=cursor:{page['cursor']}"
