"""Start Sprawl with its Kafka listener, and administer any broker over the Kafka protocol."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager

from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import KafkaError, for_code
from aiokafka.protocol.commit import OffsetFetchRequest

from sprawl.testing import Cluster
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for


@contextmanager
def kafka_cluster(directory, nodes, **settings) -> Iterator[Cluster]:
    with closing(Cluster(directory, nodes, **settings)) as cluster:
        for node in cluster.nodes:
            node.settings["kafkaPort"] = free_port()
        cluster.start()
        yield cluster


def bootstrap_servers(cluster) -> str:
    return ",".join(f"127.0.0.1:{node.settings['kafkaPort']}" for node in cluster.nodes)


def administer(brokers, operation):
    """Return the result of ``await operation(admin)``, retrying errors that a failover causes."""

    async def attempt():
        admin = AIOKafkaAdminClient(bootstrap_servers=brokers)
        try:
            await admin.start()
            return [await operation(admin)]
        except KafkaError as error:
            if not error.retriable:
                raise
        finally:
            await admin.close()

    return wait_for(lambda: asyncio.run(attempt()), "an admin request to succeed")[0]


def create_topic(brokers, name, partitions):
    topic = NewTopic(name, partitions, replication_factor=len(brokers.split(",")))
    response = administer(brokers, lambda admin: admin.create_topics([topic]))
    assert [error[1] for error in response.topic_errors] == [0], response


def committed_offsets(brokers, group, topic) -> dict[int, int]:
    async def fetch(admin):
        # The admin client's own method returns no offsets if the whole group has an error.
        coordinator = await admin.find_coordinator(group)
        response = await admin._send_request(OffsetFetchRequest(group, None), coordinator)
        partitions = dict(response.topics).get(topic, [])
        for code in (response.error_code, *(one[-1] for one in partitions)):
            if code:
                raise for_code(code)(group)
        return {partition: offset for partition, offset, *_ in partitions}

    return administer(brokers, fetch)


def coordinator_of(cluster, group):
    """Return the node that coordinates ``group``."""
    return _find_node(cluster, lambda admin: admin.find_coordinator(group))


def transaction_coordinator_of(cluster, transactional_id):
    """Return the node that coordinates a transactional id."""
    return _find_node(
        cluster, lambda admin: admin.find_coordinator(transactional_id, coordinator_type=1)
    )


def leader_of(cluster, topic, partition):
    """Return the node that leads a partition."""

    async def find_id(admin):
        (details,) = await admin.describe_topics([topic])
        return {one["partition"]: one["leader"] for one in details["partitions"]}[partition]

    return _find_node(cluster, find_id)


def _find_node(cluster, find_id):
    async def find_port(admin):
        node_id = await find_id(admin)
        brokers = (await admin.describe_cluster())["brokers"]
        return {broker["node_id"]: broker["port"] for broker in brokers}[node_id]

    port = administer(bootstrap_servers(cluster), find_port)
    return next(node for node in cluster.nodes if node.settings["kafkaPort"] == port)
