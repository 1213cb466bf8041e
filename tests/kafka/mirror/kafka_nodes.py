"""An Apache Kafka cluster of three nodes, each of which is a broker and a controller."""

import subprocess
from contextlib import contextmanager

from tests.support.kafka.apache import QUICK_JVM, java_command, run_tool
from tests.support.ports import free_ports

_JVM = (*QUICK_JVM[:-1], "-Xmx256m")
_SETTINGS = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "default.replication.factor": 3,
    "min.insync.replicas": 2,
    "offsets.topic.num.partitions": 3,
    "auto.create.topics.enable": "false",
    "log.cleaner.dedupe.buffer.size": 2 << 20,
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "leader.imbalance.check.interval.seconds": 5,
}


class KafkaNode:
    def __init__(self, directory, properties):
        directory.mkdir(parents=True)
        self._process, self._log = None, directory / "kafka.log"
        self._config = directory / "server.properties"
        properties = _SETTINGS | properties | {"log.dirs": directory / "data"}
        self._config.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
        run_tool("storage", "format", "-t", "c3ByYXdsLXRlc3QtcGVlcg", "-c", self._config)

    def start(self):
        with self._log.open("ab") as log:
            command = java_command("kafka.Kafka", self._config, jvm=_JVM)
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self):
        if self._process:
            self._process.kill()
            self._process.wait()


@contextmanager
def kafka_nodes(directory):
    """Start the nodes without waiting for them. Yield them, and their bootstrap servers."""
    ports = free_ports(6)
    voters = ",".join(f"{number}@127.0.0.1:{ports[3 + number]}" for number in range(3))
    nodes = [
        KafkaNode(
            directory / f"kafka{number}",
            {
                "node.id": number,
                "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
                "controller.quorum.voters": voters,
            },
        )
        for number, (port, controller) in enumerate(zip(ports[:3], ports[3:], strict=True))
    ]
    try:
        for node in nodes:
            node.start()
        yield nodes, ",".join(f"127.0.0.1:{port}" for port in ports[:3])
    finally:
        for node in nodes:
            node.kill()
