"""Kafka clients, webhooks, access rules, compaction and the Python client on five nodes."""

import asyncio
from contextlib import ExitStack, closing

import httpx
import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from sprawl.client import Client
from sprawl.testing.ports import reserve_port
from tests.cluster.access.conftest import Secured
from tests.support.api.calls import DEADLINE_S
from tests.support.kafka.deployment import Member, eventually
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Receiver

pytestmark = pytest.mark.long

PARTITIONS = range(16)
VALUES = sorted(map(str, PARTITIONS))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clients")
    with ExitStack() as stack:
        nodes = stack.enter_context(closing(Nodes(folder)))
        made = Secured(folder / "auth", stack.enter_context(httpx.Client(timeout=DEADLINE_S)))
        for number in range(5):
            node = nodes.make(
                f"n{number}",
                *made.nodes[:1],
                SPRAWL_AUTH_FILE=str(made.path),
                SPRAWL_CLUSTER_SECRET="s" * 32,
                SPRAWL_KAFKA_PORT=str(reserve_port(stack)),
                SPRAWL_PUSH_ALLOW="127.0.0.1",
            )
            node.program = "compacting"
            node.spawn()
            made.nodes.append(node)
        until_settled(made.nodes, headers=made.headers("admin"))
        yield made
        for node in made.nodes:
            assert "Traceback" not in node.log.read_text()


def create(cluster, topic, **config):
    """Create a topic of which no node stores every partition."""
    body = {"partitions": len(PARTITIONS), **config}
    partitions = cluster.ok("admin", "PUT", f"/v1/topics/{topic}", json=body)["partitions"]
    assert not set.intersection(*(set(one["replicas"]) for one in partitions))


def fill(cluster, topic, **more):
    for number in PARTITIONS:
        cluster.publish(topic, str(number), params={"partition": number}, **more)


def read(cluster, role, topic, node):
    messages, position = [], "earliest"
    while True:
        page = cluster.ok(role, "GET", f"/v1/topics/{topic}/messages?from={position}", node=node)
        assert not page.get("gaps")
        messages += page["messages"]
        if page["up_to_date"]:
            return messages
        position = f"cursor:{page['cursor']}"


def test_kafka_produce_group_lag_and_delete_records(cluster):
    create(cluster, "events")
    config = {
        "bootstrap.servers": f"127.0.0.1:{cluster.nodes[-1].settings['SPRAWL_KAFKA_PORT']}",
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "token",
        "sasl.password": cluster.tokens["admin"],
    }
    producer = Producer(config | {"enable.idempotence": True})
    for number in PARTITIONS:
        producer.produce("events", str(number), partition=number)
    assert producer.flush(DEADLINE_S) == 0
    group = {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    member = Member(config | group, "events")
    with closing(member.consumer):
        eventually(lambda: len(member.values) >= len(VALUES), member)
        member.consumer.commit(asynchronous=False)
    assert sorted(member.values) == VALUES

    fill(cluster, "events")
    for node in cluster.nodes:
        groups = cluster.ok("admin", "GET", "/v1/consumer-groups", node=node)["groups"]
        assert [(one["name"], one["lag"]) for one in groups] == [("g", len(PARTITIONS))]

    admin = AdminClient(config)
    deleted = admin.delete_records([TopicPartition("events", number, 1) for number in PARTITIONS])
    assert {one.result(DEADLINE_S).low_watermark for one in deleted.values()} == {1}
    kept = read(cluster, "admin", "events", cluster.nodes[0])
    assert [one["offset"] for one in kept] == [1] * len(PARTITIONS)


def test_webhook_receives_stored_and_delayed_messages(cluster):
    create(cluster, "hooks")
    fill(cluster, "hooks")
    with Receiver(lambda _: OK) as receiver:
        assert cluster.subscribe("admin", "hook", "hooks", push={"url": receiver.url()}).is_success
        fill(cluster, "hooks", headers={"Sprawl-Delay": "1s"})
        until(lambda: len(receiver.texts) >= 2 * len(VALUES))
        until(lambda: cluster.ok("admin", "GET", "/v1/subscriptions/hook")["backlog"] == 0)
        assert sorted(receiver.texts) == sorted(VALUES * 2)


def test_access_rules_apply_to_remote_partitions(cluster):
    for topic in ("orders.eu", "secret.eu"):
        create(cluster, topic)
        fill(cluster, topic)
    secret = cluster.publish("secret.eu", headers={"Idempotency-Key": "secret-key"})
    for node in cluster.nodes:
        found = read(cluster, "consumer", "orders.*", node)
        assert sorted(one["payload"] for one in found) == VALUES
        for path, status in (
            ("topics/*.eu/messages", 403),
            ("topics/>/messages?read=follower", 403),
            (f"messages/{secret['id']}", 403),
            ("messages/secret-key", 404),
        ):
            response = cluster.call("consumer", "GET", f"/v1/{path}", node)
            assert response.status_code == status
            assert "secret.eu" not in response.text
        topics = cluster.ok("consumer", "GET", "/v1/topics", node=node)["topics"]
        assert [(one["name"], one["messages"]) for one in topics] == [("orders.eu", len(VALUES))]


def test_leader_of_does_not_query_the_other_leaders(cluster):
    create(cluster, "local")
    fill(cluster, "local")
    response = cluster.call("admin", "GET", "/v1/topics/local?leader_of=3")
    ends = [one["high_offset"] for one in response.json()["partitions"]]
    assert (ends[3], min(ends)) == (1, 0)
    assert "other leaders" in response.headers["Sprawl-Warning"]


def test_every_node_reads_compacted_partitions(cluster):
    create(cluster, "state.a", cleanup_policy="compact")
    for _ in range(2):
        fill(cluster, "state.a", headers={"Sprawl-Key": "k"})
    cluster.ok("admin", "POST", "/store/tiers", json={"topic": "state.a", "tier": "disk"})

    def is_compacted():
        for node in cluster.nodes:
            cluster.call("admin", "POST", "/store/compact", node)
        return cluster.ok("admin", "GET", "/v1/topics/state.a")["messages"] == len(PARTITIONS)

    until(is_compacted)
    for node in cluster.nodes:
        found = read(cluster, "admin", "state.*", node)
        assert sorted(one["payload"] for one in found if one["offset"] == 1) == VALUES
        assert len(found) < 2 * len(PARTITIONS)


@pytest.mark.parametrize("is_batched", [False, True])
async def test_python_client_publishes_without_forwarding(cluster, is_batched):
    topic = f"other.direct-{is_batched}"
    create(cluster, topic)

    def forwarded():
        accept, name = {"Accept": "text/plain"}, "sprawl_forwarded_publishes_total "
        pages = [cluster.call("admin", "GET", "/metrics", one, accept) for one in cluster.nodes]
        return [page.text.split(f"\n{name}")[1].split()[0] for page in pages]

    async with (
        Client(cluster.nodes[0].url, token=cluster.tokens["outsider"]) as client,
        client.producer() as producer,
        asyncio.timeout(DEADLINE_S),
    ):
        sender, before, sent = producer if is_batched else client, None, 0
        while before != (before := forwarded()):
            for key in VALUES:
                await sender.publish(topic, b"x", key=key)
            sent += len(VALUES)
    assert cluster.ok("admin", "GET", f"/v1/topics/{topic}")["messages"] == sent
