"""Start Apache Kafka brokers. The first broker is also the controller."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from bench.nodes import until
from bench.peers.measure import Invalid, Missing
from bench.peers.process import Launch, NotReady, Server, accepts
from bench.sustained import jvm
from bench.sustained.credentials import (
    ADMIN_USER,
    APPLICATION_USER,
    NODE_NAME,
    PLAIN_LOGIN,
    Credentials,
    connect,
)
from bench.sustained.meter import BOTH_CORES
from bench.sustained.topic import NAME, Topic
from tests.support import needs
from tests.support.kafka.apache import java_command, run_tool
from tests.support.ports import free_port, free_ports

CLUSTER_ID = "c3ByYXdsLWJlbmNoLXBlZQ"
CREATE_TOPICS, DELETE_TOPICS, CREATE_ACLS = 19, 20, 30
ACL_TOPIC, ACL_GROUP = 2, 3
ACL_READ, ACL_WRITE = 3, 4
ACL_LITERAL = ACL_ALLOW = 3
# The options of Kafka's start script, and one that `jvm.CompilerMeter` needs.
BROKER_JVM = (
    *("-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"),
    jvm.FIXED_COMPILER_THREADS,
)
# By default, Kafka would delete nothing for the first five minutes.
PROMPT_RETENTION = {
    "log.retention.check.interval.ms": 1000,
    "log.initial.task.delay.ms": 1000,
    "log.segment.delete.delay.ms": 0,
}


@dataclass(frozen=True)
class KafkaCluster:
    """Running brokers and their client ports."""

    servers: Sequence[Server]
    ports: Sequence[int]
    credentials: Credentials | None = None

    def create_topic(
        self, partitions: int, retention_bytes: int | None = None, name: str = NAME
    ) -> Topic:
        """Create the benchmark topic with a replica on every broker."""
        replicas = len(self.ports)
        configs = {"min.insync.replicas": replicas // 2 + 1}
        if retention_bytes:
            # Kafka deletes only whole segments.
            configs |= {"retention.bytes": retention_bytes, "segment.bytes": retention_bytes}
        topic = {
            "name": name,
            "num_partitions": partitions,
            "replication_factor": replicas,
            "configs": [{"name": key, "value": str(value)} for key, value in configs.items()],
        }
        with connect(self.ports[0], self.credentials) as wire:
            until(lambda: len(wire.metadata().brokers) == replicas)
            request = {"topics": [topic], "timeout": timedelta(seconds=60)}
            [created] = wire.call(CREATE_TOPICS, 4, request).topics
        if created.error_code:
            raise Invalid(f"Kafka did not create the topic: {created.error_message}")
        return Topic.find(self.ports[0], replicas, name, self.credentials)

    def delete_topic(self, name: str) -> None:
        """Delete a topic, and wait until the brokers have removed its files."""
        with connect(self.ports[0], self.credentials) as wire:
            request = {"topic_names": [name], "timeout": timedelta(seconds=60)}
            [deleted] = wire.call(DELETE_TOPICS, 5, request).responses
        if deleted.error_code:
            raise Invalid(f"Kafka did not delete the topic: {deleted.error_message}")
        until(lambda: not any(any(one.log.parent.glob(f"data/{name}-*")) for one in self.servers))

    def authorize_application(self) -> None:
        """Allow the application's user to write the benchmark topic, and to read it in any group."""
        rights = (
            (ACL_TOPIC, NAME, ACL_WRITE),
            (ACL_TOPIC, NAME, ACL_READ),
            (ACL_GROUP, "*", ACL_READ),
        )
        creations = [
            {
                "resource_type": kind,
                "resource_name": name,
                "resource_pattern_type": ACL_LITERAL,
                "principal": f"User:{APPLICATION_USER}",
                "host": "*",
                "operation": operation,
                "permission_type": ACL_ALLOW,
            }
            for kind, name, operation in rights
        ]
        with connect(self.ports[0], self.credentials) as wire:
            for result in wire.call(CREATE_ACLS, 3, {"creations": creations}).results:
                if result.error_code:
                    raise Invalid(f"Kafka did not create an ACL: {result.error_message}")

    def has_reclaimed_space(self) -> bool:
        """Return True if every broker has deleted the first segment of a partition."""
        return all(
            any(
                not (partition / f"{0:020}.log").exists()
                for partition in server.log.parent.glob(f"data/{NAME}-*")
            )
            for server in self.servers
        )


def write_properties(path: Path, properties: Mapping[str, object]) -> None:
    """Write a Java properties file."""
    path.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))


def _security_properties(port: int, credentials: Credentials) -> dict[str, object]:
    """Return the settings for SASL over TLS and ACLs for clients, and mutual TLS between brokers."""
    users = {ADMIN_USER: credentials.admin_token, APPLICATION_USER: credentials.application_token}
    passwords = " ".join(f'user_{name}="{token}"' for name, token in users.items())
    return {
        "listeners": f"CLIENT://127.0.0.1:{port},BROKER://127.0.0.1:{free_port()}",
        "listener.security.protocol.map": "CLIENT:SASL_SSL,BROKER:SSL,CONTROLLER:SSL",
        "inter.broker.listener.name": "BROKER",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": credentials.directory / "keystore.pem",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": credentials.directory / "ca.crt",
        "listener.name.broker.ssl.client.auth": "required",
        "listener.name.controller.ssl.client.auth": "required",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.client.plain.sasl.jaas.config": f"{PLAIN_LOGIN} {passwords};",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": f"User:{ADMIN_USER};User:CN={NODE_NAME}",
    }


def _configure(
    directory: Path,
    node_id: int,
    port: int,
    controller_port: int,
    count: int,
    credentials: Credentials | None,
) -> Path:
    """Write a broker's configuration, format its storage and return the configuration's path."""
    properties: dict[str, object] = {
        "node.id": node_id,
        "process.roles": "broker",
        "listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"0@127.0.0.1:{controller_port}",
        "log.dirs": directory / "data",
        "offsets.topic.replication.factor": count,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        **PROMPT_RETENTION,
        **(_security_properties(port, credentials) if credentials else {}),
    }
    if node_id == 0:
        properties["process.roles"] = "broker,controller"
        properties["listeners"] = (
            f"{properties['listeners']},CONTROLLER://127.0.0.1:{controller_port}"
        )
    directory.mkdir()
    config = directory / "server.properties"
    write_properties(config, properties)
    run_tool("storage", "format", "--cluster-id", CLUSTER_ID, "--config", config)
    return config


@contextmanager
def start_kafka(
    directory: Path, count: int, wrapper: Sequence[str] = (), credentials: Credentials | None = None
) -> Iterator[KafkaCluster]:
    """Start ``count`` brokers on both cores. ``wrapper`` executes each broker's command line."""
    if needs.apache_kafka() is None:
        raise Missing("kafka: not installed; scripts/jars.sh install kafka")
    controller_port, *ports = free_ports(count + 1)
    servers: list[Server] = []

    def is_ready() -> bool:
        for server in servers:
            if server.process.poll() is not None:
                raise NotReady(f"Kafka exited with {server.process.returncode}: {server.tail()}")
        return all(map(accepts, ports))

    with ExitStack() as stack:
        for node_id, port in enumerate(ports):
            config = _configure(
                directory / f"kafka-{node_id}", node_id, port, controller_port, count, credentials
            )
            command = [*wrapper, *java_command("kafka.Kafka", config, jvm=BROKER_JVM)]
            servers.append(Server(Launch(command, lambda: True), config.parent, *BOTH_CORES))
            stack.callback(servers[-1].kill)
        until(is_ready, 180)
        yield KafkaCluster(servers, ports, credentials)
