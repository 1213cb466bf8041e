"""The access rules and the quota of steps, signals, output and child jobs."""

import secrets
import uuid

import pytest

from sprawl._native import slot_of
from sprawl.security.principal import Principal, Quotas
from tests.support.polling import until

_ORDERS = ("orders.*",)


class Queue:
    """A job of the role ``producer``, which the role ``worker`` has leased."""

    def __init__(self, secured, worker="owner", topic=None):
        self.secured, self.worker, self.id = secured, worker, uuid.uuid4().hex
        self.name, self.topic = f"team-{self.id}", topic or f"orders.{self.id}"
        self.path = f"/v1/subscriptions/{self.name}"
        assert secured.subscribe(worker, self.name, self.topic, history=True).is_success
        if topic is None:
            headers = {"Idempotency-Key": self.id}
            path = f"/v1/topics/{self.topic}/messages"
            secured.ok("producer", "POST", path, content="job", headers=headers)
        found = secured.ok(worker, "POST", f"{self.path}:pull", json={"wait_s": 30})
        self.job = found["messages"][0]

    def write(self, *entries, role=None):
        body = {"jobs": [{"ack_id": self.job["ack_id"], "write": entries, "after": 0}]}
        return self.secured.call(role or self.worker, "POST", f"{self.path}:steps", json=body)

    def cancel(self):
        path, body = f"/v1/messages/{self.job['id']}:cancel", {"subscription": self.name}
        self.secured.ok(self.worker, "POST", path, json=body)


def step(value, **fields):
    return {"kind": "step", "name": "a", "value": {"json": value}, **fields}


def test_only_its_publisher_and_its_consumers_reach_a_job(secured):
    queue = Queue(secured)
    queue.write(step("secret"), {"kind": "output", "value": {"json": "secret"}}).raise_for_status()
    secured.add(Principal(other := f"{queue.name}-other", publish=(queue.topic,)))
    strangers = other, "consumer", "viewer", "observer", "outsider", "unprivileged"
    signal = {"name": "go", "idempotency_key": queue.id}
    for given in (queue.id, queue.job["id"]):
        path = f"/v1/messages/{given}"
        for role in strangers:
            refused = secured.call(role, "POST", f"{path}:signal", json=signal)
            assert refused.status_code in {403, 404}, role
            assert queue.write(role=role).status_code in {403, 404}, role
        for role in ("producer", "owner"):
            secured.ok(role, "POST", f"{path}:signal", json=signal)
    assert queue.write(role="producer").status_code == 403

    # The output of a finished job ends.
    secured.ok("owner", "POST", f"{queue.path}:ack", json={"ack_ids": [queue.job["ack_id"]]})
    for given in (queue.id, queue.job["id"]):
        for verb in ("timeline?values=true&", "output?"):
            path = f"/v1/messages/{given}:{verb}idempotency_key={queue.id}"
            for role in strangers:
                assert secured.call(role, "GET", path).status_code in {403, 404}, (role, verb)
            for role in ("producer", "owner"):
                assert "secret" in secured.call(role, "GET", path).text, (role, verb)
        for role in strangers:
            assert (
                '"timeline"' not in secured.call(role, "GET", f"/v1/messages/{given}:status").text
            )
    timeline = secured.ok("owner", "GET", f"/v1/messages/{queue.id}:timeline")["entries"]
    assert [one["kind"] for one in timeline] == ["step", *["signal"] * 4]


def test_the_topic_of_steps_is_private(secured):
    queue = Queue(secured)
    secured.add(Principal(reader := f"{queue.name}-all", read=(">",), publish=(">",)))
    wildcard = f"all-{queue.id}"
    assert secured.subscribe(reader, wildcard, ">", **{"from": "latest"}).is_success
    queue.write(step("secret")).raise_for_status()
    private = f"/v1/topics?prefix=~redrive.{slot_of(queue.name, 0):03x}"
    *_, found = until(lambda: secured.ok("admin", "GET", private)["topics"])
    topic, topic_id = found["name"], found["topic_id"]
    assert ".steps" not in secured.call("admin", "GET", "/v1/topics").text
    for role in (reader, "owner"):
        assert topic not in secured.call(role, "GET", private).text
        for path in (
            f"/v1/topics/{topic}/messages?from=earliest",
            f"/v1/messages/{topic_id}-0-0",
            f"/v1/messages/{topic}%2F{queue.job['id']}",
            f"/v1/messages/{topic}%2F{queue.job['id']}:status",
        ):
            assert secured.call(role, "GET", path).is_client_error, (role, path)
        assert secured.subscribe(role, f"{queue.name}-spy", topic).is_client_error
    for role in (reader, "admin"):
        assert secured.call(role, "POST", f"/v1/topics/{topic}/messages", content="x").is_error
    pulled = secured.call(reader, "POST", f"/v1/subscriptions/{wildcard}:pull", json={"wait_s": 0})
    assert ".steps" not in pulled.raise_for_status().text
    secured.ok("admin", "DELETE", f"/v1/subscriptions/{wildcard}")


def test_a_reader_cannot_cancel_the_children_of_another_subscriptions_job(secured):
    app = f"app-{uuid.uuid4().hex}"
    secured.add(Principal(app, read=_ORDERS, publish=_ORDERS, subscriptions=("team-*",)))
    queue = Queue(secured, app)
    children, batch_id = f"{queue.name}-children", f"{queue.job['id']}.1"
    assert secured.subscribe(app, children, f"{queue.topic}-children").is_success
    queue.write(step(None, job_batch=batch_id)).raise_for_status()
    jobs = [{"topic": f"{queue.topic}-children", "payload": "child"}]
    path = f"/v1/job-batches/{batch_id}"
    secured.ok(app, "PUT", path, json={"subscription": children, "jobs": jobs})

    readers = Queue(secured, "owner", queue.topic)
    readers.write(step(None, job_batch=batch_id)).raise_for_status()
    readers.cancel()
    assert secured.ok(app, "GET", path)["state"] == "running"
    queue.cancel()
    until(lambda: secured.ok(app, "GET", path)["state"] == "cancelled")


@pytest.mark.medium
def test_steps_count_towards_the_quota_of_their_subscriptions_creator(secured):
    team, size = f"team-{uuid.uuid4().hex}", 100_000
    quotas = Quotas(stored_bytes=size, partitions=1)
    rights = {"read": _ORDERS, "manage": (f"{team}.>",), "subscriptions": ("team-*",)}
    secured.add(Principal(team, **rights, quotas=quotas))
    queue = Queue(secured, team)
    queue.write(step(secrets.token_urlsafe(2 * size))).raise_for_status()

    def usage():
        return secured.ok(team, "GET", "/v1/whoami")["usage"]

    until(lambda: (usage() or {}).get("stored_bytes", 0) > size)
    assert usage()["partitions"] == 0
    # A job has to store its steps before it can finish.
    cursor = {"kind": "cursor", "name": "page", "value": {"json": 1}}
    assert queue.write(cursor).json()["results"][0]["result"] == "ok"
