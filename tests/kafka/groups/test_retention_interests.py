"""Retention keeps what groups, workers and delays still need, on one node and on four."""

import json
from dataclasses import dataclass

import pytest
from confluent_kafka import TopicPartition

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.kafka.deployment import (
    Deployment,
    deploy,
    eventually,
    unique,
    wait_for_balance,
)
from tests.support.nodes.sprawlctl import ctl_at
from tests.support.polling import until

pytestmark = pytest.mark.long

ACKNOWLEDGED = {"acknowledged": True}
PRINCIPALS = (
    Principal("root", admin=True),
    Principal("dashboard", read=("jobs.>",)),
    Principal("worker", read=("jobs.>",), subscriptions=("worker-*",)),
)


@dataclass
class Topic:
    """A new topic, with the HTTP requests of its publishers and subscribers."""

    sprawl: Deployment
    name: str

    @classmethod
    def create(cls, sprawl, retention, partitions=1, name=None):
        topic = cls(sprawl, name or unique("jobs.t"))
        topic.call("PUT", f"topics/{topic.name}", partitions=partitions, retention=retention)
        return topic

    def call(self, method, path, user="root", **body):
        headers = {"Authorization": f"Bearer {self.sprawl.tokens[user]}"}
        response = self.sprawl.call(method, f"/v1/{path}", json=body or None, headers=headers)
        assert response.is_success, response.text
        return response.json() if response.content else None

    def publish(self, values, partition=0, **fields):
        path = f"/v1/topics/{self.name}/messages?partition={partition}"
        lines = "\n".join(json.dumps({"payload": str(one), **fields}) for one in values)
        headers = {"Content-Type": "application/x-ndjson"}
        response = self.sprawl.call("POST", path, content=lines, headers=headers)
        return json.loads(response.raise_for_status().text.splitlines()[0])["id"]

    def subscribe(self, user="root", name=None, **config):
        name = name or unique(f"{user}-")
        self.call("PUT", f"subscriptions/{name}", user, **{"topics": [self.name], **config})
        return name

    def finish(self, subscription, count):
        """Pull and acknowledge ``count`` messages, and return their payloads."""
        payloads, path = [], f"subscriptions/{subscription}"

        def is_done():
            page = self.call("POST", f"{path}:pull", max=count - len(payloads), wait_s=1)
            if messages := page["messages"]:
                self.call("POST", f"{path}:ack", ack_ids=[one["ack_id"] for one in messages])
            payloads.extend(one["payload"] for one in messages)
            return len(payloads) == count

        until(is_done, lambda: payloads)
        return payloads

    def starts(self):
        return [one["low_offset"] for one in self.call("GET", f"topics/{self.name}")["partitions"]]

    def await_starts(self, *expected):
        until(lambda: self.starts() == list(expected), self.starts)

    def diagnosis(self):
        found = self.sprawl.get("/v1/topic-diagnoses?limit=1000")["diagnoses"]
        return next((one for one in found if one["topic"] == self.name), {"code": None})


def await_retention(sprawl):
    """Wait until the nodes have removed messages that are acknowledged after this call."""
    probe = Topic.create(sprawl, ACKNOWLEDGED, partitions=16, name=unique("probe"))
    worker = probe.subscribe()
    for partition in range(16):
        probe.publish(["probe"], partition)
    probe.finish(worker, 16)
    probe.await_starts(*[1] * 16)


def leader_of(sprawl, topic):
    node_id = sprawl.get(f"/v1/topics/{topic}")["partitions"][0]["leader"]
    return next(node for node in sprawl.nodes if node.settings["nodeId"] == node_id)


@pytest.fixture(scope="module", params=[1, 4], ids=["one-node", "four-nodes"])
def deployment(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("interests")
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    tokens = {one.name: create_token(folder / "auth", one) for one in PRINCIPALS}
    settings = {"authFile": folder / "auth", "clusterSecretFile": secret, "diskMaxSize": 64 << 20}
    with deploy(folder, request.param, **settings) as sprawl:
        sprawl.tokens = tokens
        sprawl.http.headers["Authorization"] = f"Bearer {tokens['root']}"
        sprawl.config |= {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "root",
            "sasl.password": tokens["root"],
        }
        yield sprawl


@pytest.fixture
def sprawl(deployment):
    with deployment.clients:
        if len(deployment.nodes) > 1:
            wait_for_balance(deployment)
        yield deployment


def crash(sprawl, node):
    """Kill a node. A single node restarts at once, and a cluster fails over."""
    node.kill()
    if len(sprawl.nodes) == 1:
        node.start()


def stopped_group(sprawl, topic):
    """Return a group that has read the topic's only message, and whose member has left.

    In a cluster, its coordinator does not lead the topic's first partition.
    """
    while True:
        group = unique("billing")
        member = sprawl.member(group, topic.name)
        eventually(lambda member=member: bool(member.values) and member.try_commit(), member)
        member.consumer.close()
        if len(sprawl.nodes) == 1 or sprawl.coordinator(group) is not leader_of(sprawl, topic.name):
            return group
        topic.call("DELETE", f"consumer-groups/{group}")


@pytest.mark.parametrize("victim", [None, "coordinator", "leader"])
def test_a_group_that_restarts_gets_all_its_messages(sprawl, victim):
    topic = Topic.create(sprawl, ACKNOWLEDGED, partitions=2)
    topic.publish(["first"])
    group, worker = stopped_group(sprawl, topic), topic.subscribe()
    # The group has no offset in the second partition.
    topic.publish(range(60))
    topic.publish(range(60, 100), partition=1)
    topic.finish(worker, 101)
    if victim is not None:
        node = leader_of(sprawl, topic.name) if victim == "leader" else sprawl.coordinator(group)
        crash(sprawl, node)
    topic.await_starts(1, 0)
    await_retention(sprawl)
    assert topic.starts() == [1, 0]

    member = sprawl.member(group, topic.name)
    eventually(lambda: len(member.values) >= 100 and member.try_commit(), member)
    assert sorted(map(int, member.values)) == list(range(100))
    topic.await_starts(61, 40)
    if victim is not None and not node.is_running:
        node.start()


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_group_keeps_its_messages_before_its_first_commit(sprawl, protocol):
    topic, group = Topic.create(sprawl, ACKNOWLEDGED, partitions=2), unique("billing")
    topic.publish(range(3))
    topic.publish(range(3, 5), partition=1)
    member = sprawl.member(group, topic.name, group_protocol=protocol)
    eventually(lambda: len(member.values) == 5, member)
    topic.finish(topic.subscribe(), 5)
    await_retention(sprawl)
    assert topic.starts() == [0, 0]

    member.consumer.close()
    crash(sprawl, node := sprawl.coordinator(group))
    await_retention(sprawl)
    assert topic.starts() == [0, 0]
    member = sprawl.member(group, topic.name, group_protocol=protocol)
    eventually(lambda: len(member.values) == 5 and member.try_commit(), member)
    topic.await_starts(3, 2)
    if not node.is_running:
        node.start()


def test_a_group_of_the_legacy_api_keeps_its_messages_before_its_first_commit(sprawl):
    topic, group = Topic.create(sprawl, ACKNOWLEDGED, partitions=2), unique("billing")
    body = {"group_id": group, "topic": topic.name, "members": ["a"]}
    sprawl.call("POST", "/consumer-groups", json=body).raise_for_status()
    for partition in range(2):
        topic.publish(["job"], partition)
    topic.finish(topic.subscribe(), 2)
    await_retention(sprawl)
    assert topic.starts() == [0, 0]
    topic.call("DELETE", f"consumer-groups/{group}")
    topic.await_starts(1, 1)


def test_a_consumer_that_assigns_a_partition_keeps_only_that_one_until_it_is_deleted(sprawl):
    topic, group = Topic.create(sprawl, ACKNOWLEDGED, partitions=2), unique("audit")
    for partition in range(2):
        topic.publish(["x" * 500_000] * (8 - 7 * partition), partition)
    consumer = sprawl.consumer(group)
    consumer.commit(offsets=[TopicPartition(topic.name, 0, 1)], asynchronous=False)
    topic.finish(topic.subscribe(), 9)
    topic.await_starts(1, 1)
    found = topic.diagnosis()
    assert (found["code"], f"group {group} still" in found["detail"]) == ("retention_blocked", True)
    topic.call("DELETE", f"consumer-groups/{group}")
    topic.await_starts(8, 1)


@pytest.mark.parametrize(
    ("user", "has_pattern"), [("dashboard", True), ("dashboard", False), ("root", True)]
)
def test_a_reader_delays_a_removal_but_does_not_cause_it(sprawl, user, has_pattern):
    prefix = unique("jobs.p")
    topic = Topic.create(sprawl, ACKNOWLEDGED, name=f"{prefix}.mail")
    topic.publish(range(20))
    reader = topic.subscribe(user, topics=[f"{prefix}.>" if has_pattern else topic.name])
    topic.finish(reader, 20)
    await_retention(sprawl)
    assert (topic.starts(), topic.diagnosis()["code"]) == ([0], "no_worker_subscription")

    topic.publish(["unread by the reader"])
    assert len(topic.finish(topic.subscribe("worker"), 21)) == 21
    topic.await_starts(20)
    assert topic.diagnosis()["code"] is None
    topic.finish(reader, 1)
    topic.await_starts(21)


def test_messages_before_a_latest_start_stay_until_a_worker_has_finished_them(sprawl):
    topic = Topic.create(sprawl, ACKNOWLEDGED)
    topic.publish(range(5))
    late = topic.subscribe(**{"from": "latest"})
    topic.publish(["new"])
    assert topic.finish(late, 1) == ["new"]
    crash(sprawl, node := leader_of(sprawl, topic.name))
    await_retention(sprawl)
    assert topic.starts() == [0]
    assert topic.finish(topic.subscribe(), 5) == list("01234")
    until(lambda: topic.starts() >= [5])
    if not node.is_running:
        node.start()


def test_a_job_that_no_filter_matches_stays_until_a_worker_has_finished_it(sprawl):
    def only(kind):
        return {"headers": {"kind": kind}}

    topic = Topic.create(sprawl, ACKNOWLEDGED)
    workers = {kind: topic.subscribe(filter=only(kind)) for kind in ("mail", "sms")}
    for kind in ("mail", "sms", "push", "sms", "mail", "fax", "mail", "sms"):
        topic.publish([kind] * 30, **only(kind))
    for kind, worker in workers.items():
        assert topic.finish(worker, 90) == [kind] * 90
        assert topic.call("POST", f"subscriptions/{worker}:pull", max=1)["messages"] == []
    topic.await_starts(60)
    crash(sprawl, node := leader_of(sprawl, topic.name))
    await_retention(sprawl)
    until(lambda: "at least 60 messages" in topic.diagnosis().get("detail", ""), topic.diagnosis)
    # A crash can lose the newest start offset, which retention then restores.
    topic.await_starts(60)
    assert topic.diagnosis()["code"] == "unmatched_messages"

    push = topic.subscribe(filter=only("push"))
    assert topic.finish(push, 30) == ["push"] * 30
    assert topic.call("POST", f"subscriptions/{push}:pull", max=1)["messages"] == []
    topic.await_starts(150)
    # A wider filter does not apply to the messages that the worker has passed.
    topic.call("PUT", f"subscriptions/{push}?replace=true", topics=[topic.name])
    await_retention(sprawl)
    assert topic.starts() == [150]
    topic.call("POST", f"subscriptions/{push}:seek", **{"from": "earliest"})
    assert topic.finish(push, 30) == ["fax"] * 30
    until(lambda: topic.starts() >= [180], topic.starts)
    if not node.is_running:
        node.start()


def test_a_seek_to_latest_releases_the_skipped_messages(sprawl):
    topic = Topic.create(sprawl, ACKNOWLEDGED)
    topic.publish(range(5))
    topic.call("POST", f"subscriptions/{topic.subscribe()}:seek", **{"from": "latest"})
    topic.await_starts(5)


@pytest.mark.parametrize("limit", [{"count": 5}, {"bytes": 2_000}], ids=["count", "bytes"])
def test_a_limit_keeps_a_job_that_is_not_due_even_without_a_subscription(sprawl, limit):
    topic = Topic.create(sprawl, limit)
    topic.publish(["old"])
    job = topic.publish(["job"], delay_s=86_400)
    crash(sprawl, node := leader_of(sprawl, topic.name))
    for number in range(20):
        topic.publish([f"{number:01000}"])
    # A reader that skips the job does not release it.
    reader = topic.subscribe("dashboard", **{"from": "earliest"})
    topic.call("POST", f"subscriptions/{reader}:seek", **{"from": "latest"})
    topic.await_starts(1)
    await_retention(sprawl)
    assert (topic.starts(), topic.diagnosis()["code"]) == ([1], "delay_holds_retention")

    worker = topic.subscribe(**{"from": "earliest"})
    topic.finish(worker, 20)
    topic.call("POST", f"messages/{job}:promote")
    assert topic.finish(worker, 1) == ["job"]
    until(lambda: topic.starts() >= [17], topic.starts)
    assert topic.call("GET", f"subscriptions/{worker}")["lost"] == 0
    if not node.is_running:
        node.start()


def test_a_lower_retention_age_keeps_a_job_until_it_is_cancelled(sprawl):
    topic = Topic.create(sprawl, {})
    worker = topic.subscribe()
    topic.publish(["old"])
    job = topic.publish(["job"], delay_s=86_400)
    topic.finish(worker, 1)
    topic.call("PUT", f"topics/{topic.name}", retention={"age_s": 1})
    topic.await_starts(1)
    await_retention(sprawl)
    found = topic.call("GET", f"subscriptions/{worker}")
    assert (topic.starts(), found["diagnosis"], found["time_to_loss_s"]) == ([1], None, None)
    topic.call("POST", f"messages/{job}:cancel")
    assert topic.call("POST", f"subscriptions/{worker}:pull", max=1)["messages"] == []
    topic.await_starts(2)


def test_doctor_names_a_queue_that_keeps_finished_jobs(sprawl, monkeypatch):
    topic = Topic.create(sprawl, {})
    worker = topic.subscribe()
    topic.publish(["x" * 500_000] * 8)
    assert topic.diagnosis()["code"] is None
    topic.finish(worker, 8)
    monkeypatch.setenv("SPRAWL_TOKEN", sprawl.tokens["root"])
    done = ctl_at(sprawl.nodes[0].url, "doctor")
    assert f"WARNING unbounded_queue in topic {topic.name}: " in done.stdout, done
    topic.call("PUT", f"topics/{topic.name}", retention=ACKNOWLEDGED)
    topic.await_starts(8)
    assert topic.diagnosis()["code"] is None
