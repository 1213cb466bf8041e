"""A subscription whose worker is the test, which stores steps and output over HTTP."""

import json
import uuid

import httpx


class Queue:
    """The topic has another name than the subscription, so their leaders can differ."""

    def __init__(self, deployment):
        self.deployment, self.call = deployment, deployment.call
        self.name = f"s{uuid.uuid4().hex[:12]}"
        self.topic, self.path = f"t{self.name}", f"/v1/subscriptions/{self.name}"
        self.call("PUT", f"/v1/topics/{self.topic}", {"partitions": 3})
        config = {"topics": [self.topic], "history": True, "lease_s": 600, "order": "none"}
        self.call("PUT", self.path, config)

    def publish(self):
        return self.call("POST", f"/v1/topics/{self.topic}/messages", content="job")["id"]

    def pull(self, wait_s=20):
        found = self.call("POST", f"{self.path}:pull", {"max": 1, "wait_s": wait_s})["messages"]
        return found[0] if found else None

    def start(self):
        return self.publish(), self.pull()

    def steps(self, job, *write, **fields):
        body = {"jobs": [{"ack_id": job["ack_id"], "write": list(write), **fields}]}
        return self.call("POST", f"{self.path}:steps", body)["results"][0]

    def settle(self, job, verb, **fields):
        body = {"ack_ids": [job["ack_id"]], **fields}
        assert self.call("POST", f"{self.path}:{verb}", body)["results"] == ["ok"]

    def retry(self, job):
        self.settle(job, "nack", delay_s=0)
        return self.pull()

    def signal(self, job_id, name, value=None, **fields):
        body = {"name": name, "value": {"json": value}, **fields}
        return self.call("POST", f"/v1/messages/{job_id}:signal", body)

    def status(self, job_id):
        return self.call("GET", f"/v1/messages/{job_id}:status")

    def events(self, job_id, last_id=None):
        """Yield the id, the name and the data of each event."""
        url = f"{self.deployment.running[-1].url}/v1/messages/{job_id}:output"
        headers = {"Last-Event-ID": last_id} if last_id else {}
        with httpx.stream("GET", url, headers=headers, timeout=60) as response:
            assert response.headers["content-type"].startswith("text/event-stream")
            fields = {}
            for line in response.iter_lines():
                if not line and "data" in fields:
                    yield fields["id"], fields.get("event", "message"), json.loads(fields["data"])
                fields = fields | dict([line.split(": ", 1)]) if ": " in line else {}


def step(name, value, kind="step", **fields):
    return {"kind": kind, "name": name, "value": {"json": value}, **fields}


def output(value, **fields):
    return {"kind": "output", "value": {"json": value}, **fields}
