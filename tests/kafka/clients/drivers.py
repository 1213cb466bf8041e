"""One interface to six Kafka clients. ``scripts/kafka-clients.sh`` installs them.

Each client has a small driver program with two commands, which use the format of ``records.py``:

``produce BROKERS TOPIC CODEC [idempotent]``
    Sends the records on standard input and prints each acknowledged partition and offset. KafkaJS
    acknowledges only the first offset of a batch. Java and franz-go are always idempotent.
``consume BROKERS TOPIC GROUP COUNT``
    Joins the group, prints COUNT records, commits and leaves. A new group starts at the beginning.

All other client settings keep their defaults.
"""

import sys

import pytest

from tests.kafka.clients.records import Consumed, Record
from tests.support import needs
from tests.support.kafka import apache
from tests.support.programs.child_process import Program

_NEEDS = {
    "java": ["kafka-java"],
    "kcat": ["kcat"],
    "confluent": [],
    "aiokafka": [],
    "franz-go": ["franz-go"],
    "kafkajs": ["kafkajs"],
}


def clients(*names):
    """Parametrize a test's ``client`` argument with the named clients, or with all."""
    return pytest.mark.parametrize(
        "client",
        [
            pytest.param(Driver(name), id=name, marks=pytest.mark.needs(*_NEEDS[name]))
            for name in names or _NEEDS
        ],
    )


class Driver:
    def __init__(self, name):
        self.name = name
        self.sets_timestamps = name != "kcat"
        self.sends_null_headers = name != "kafkajs"
        self.codecs = ["gzip"] if name == "kafkajs" else ["gzip", "snappy", "lz4", "zstd"]

    def start(self, *arguments) -> Program:
        match self.name:
            case "java":
                classpath = f"{needs.kafka_java()}:{apache.classpath()}"
                command = ["java", *apache.QUICK_JVM, "-cp", classpath, "Driver"]
            case "franz-go":
                command = [needs.franz_go()]
            case "kafkajs":
                command = ["node", needs.kafkajs()]
            case _:
                command = [sys.executable, "-m", f"tests.kafka.clients.{self.name}_driver"]
        return Program(*command, *arguments)

    def produce(self, brokers, topic, records, codec="default") -> set[tuple[int, int]]:
        with self.start("produce", brokers, topic, codec) as program:
            return parse_receipts(program.finish(b"".join(map(Record.encode, records))))

    def consume(self, brokers, topic, group, count) -> list[Consumed]:
        """Return the records by partition, each partition in the order of delivery."""
        with self.start("consume", brokers, topic, group, count) as program:
            return sorted(map(Consumed.decode, program.finish()), key=lambda one: one.partition)


def parse_receipts(lines) -> set[tuple[int, int]]:
    return {(int(partition), int(offset)) for partition, offset in map(bytes.split, lines)}
