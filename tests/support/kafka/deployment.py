"""Nodes with Kafka listeners, and clients that are closed after each test."""

import uuid
from contextlib import ExitStack, contextmanager

import httpx
import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from sprawl.kafka.topic_ids import topic_uuid
from sprawl.testing import Cluster, Node
from sprawl.testing.ports import reserve_port
from tests.support.polling import until

TIMEOUT_S = 60


def eventually(condition, *members):
    """Poll the members until ``condition`` returns a true value, and return that."""

    def attempt():
        if not (value := condition()):
            for member in members:
                member.poll()
        return value

    return until(
        attempt,
        lambda: [(one.owned, one.errors) for one in members],
        timeout_s=TIMEOUT_S,
        interval_s=0.03,
    )


def result(futures):
    (future,) = futures.values()
    return future.result(TIMEOUT_S)


def error_name(futures):
    with pytest.raises(KafkaException) as raised:
        result(futures)
    return raised.value.args[0].name()


def unique(prefix):
    return f"{prefix}{uuid.uuid4().hex[:8]}"


class Member:
    """A confluent-kafka consumer that records its messages and rebalances."""

    def __init__(self, config, topic):
        self.consumer = Consumer(config)
        self.owned, self.revoked, self.values, self.errors = set(), [], [], []
        self.consumer.subscribe([topic], on_assign=self._assigned, on_revoke=self._revoked)

    def _assigned(self, _, partitions):
        self.owned.update(one.partition for one in partitions)

    def _revoked(self, _, partitions):
        self.revoked += [one.partition for one in partitions]
        self.owned.difference_update(one.partition for one in partitions)

    def try_commit(self):
        """Commit the consumed offsets, and return whether that succeeded."""
        try:
            return not any(one.error for one in self.consumer.commit(asynchronous=False))
        except KafkaException:
            return False

    def poll(self):
        while (message := self.consumer.poll(0)) is not None:
            if message.error():
                self.errors.append(message.error().name())
            else:
                self.values.append(message.value().decode())


class Deployment:
    def __init__(self, nodes, http):
        self.nodes, self.http = nodes, http
        self.clients = ExitStack()
        self.config = {"bootstrap.servers": ",".join(map(self.address, nodes))}

    def address(self, node=None):
        return f"127.0.0.1:{(node or self.nodes[-1]).settings['kafkaPort']}"

    def call(self, method, path, node=None, **more):
        url = (node or next(one for one in self.nodes if one.is_running)).url + path

        def attempt():
            response = self.http.request(method, url, **more)
            return response.status_code != 503 and response

        return eventually(attempt)

    def get(self, path, node=None, **more):
        return self.call("GET", path, node, **more).raise_for_status().json()

    def group(self, name):
        return self.get(f"/v1/consumer-groups/{name}")

    def coordinator(self, group):
        node_id = self.group(group)["coordinator"]
        return next(node for node in self.nodes if node.settings["nodeId"] == node_id)

    def admin(self, **config):
        client = AdminClient(self.config | config)
        # Pending operations fail if the client is garbage collected.
        self.clients.callback(client.poll, 0)
        return client

    def topic(self, partitions=1, prefix="t", **config):
        name = unique(prefix)
        result(self.admin().create_topics([NewTopic(name, partitions, **config)]))
        return name

    def topic_uuid(self, name):
        return topic_uuid(self.get(f"/v1/topics/{name}")["topic_id"])

    def recreate(self, name, partitions=1):
        path = f"/v1/topics/{name}"
        self.call("DELETE", path).raise_for_status()
        self.call("PUT", path, json={"partitions": partitions}).raise_for_status()

    def publish(self, topic, values, partition=0):
        for value in values:
            path = f"/v1/topics/{topic}/messages?partition={partition}"
            self.call("POST", path, content=value).raise_for_status()

    def consumer(self, group, **config):
        consumer = Consumer(self._consumer_config(group, config))
        self.clients.callback(consumer.close)
        return consumer

    def member(self, group, topic, **config):
        member = Member(self._consumer_config(group, config), topic)
        self.clients.callback(member.consumer.close)
        return member

    def commit(self, group, *position, **config):
        """Commit (topic, partition, offset[, metadata]) from outside the group."""
        offsets = [TopicPartition(*position)]
        self.consumer(group, **config).commit(offsets=offsets, asynchronous=False)

    def committed(self, group, topic, partition=0):
        """Fetch an offset. librdkafka may report a coordinator change instead of retrying."""
        consumer = self.consumer(group)

        def attempt():
            try:
                return consumer.committed([TopicPartition(topic, partition)], TIMEOUT_S)
            except KafkaException as error:
                if error.args[0].name() != "NOT_COORDINATOR":
                    raise
                return None

        return eventually(attempt)[0]

    def _consumer_config(self, group, config):
        is_classic = config.get("group_protocol") != "consumer"
        return {
            **self.config,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            **({"heartbeat.interval.ms": 100} if is_classic else {}),
            "fetch.wait.max.ms": 100,
            **{name.replace("_", "."): value for name, value in config.items()},
        }


def wait_for_balance(sprawl):
    """Wait until every node leads its slots and has its replicas, so that any one can fail."""

    def is_balanced(node):
        members = sprawl.get("/v1/cluster", node)["members"]
        return (
            len(members) == len(sprawl.nodes)
            and sum(one["voter"] for one in members) >= 3
            and all(one["leads"] >= max(1, one["preferred_leads"]) for one in members)
            and not any(one["incoming"] for one in members)
        )

    until(lambda: all(map(is_balanced, sprawl.nodes)), timeout_s=180, interval_s=1)


@contextmanager
def deploy(directory, count, **settings):
    with ExitStack() as stack:
        system = (
            Node(directory, **settings) if count == 1 else Cluster(directory, count, **settings)
        )
        nodes = [system] if count == 1 else system.nodes
        for number, node in enumerate(nodes):
            node.settings |= {"kafkaPort": reserve_port(stack), "nodeId": f"n{number}"}
        stack.enter_context(system)
        deployment = Deployment(nodes, stack.enter_context(httpx.Client(timeout=TIMEOUT_S)))
        with deployment.clients:
            yield deployment
        for node in nodes:
            assert "Traceback" not in node.log, node.log
