"""The input and output of a stream job, and the results that DuckDB computes from that input."""

import json
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from examples.streams.process import Process
from examples.streams.shop import PARTITIONS, Shop
from tests.support import needs
from tests.support.kafka.apache import QUICK_JVM
from tests.support.kafka.brokers import (
    bootstrap_servers,
    committed_offsets,
    transaction_coordinator_of,
)
from tests.support.programs.child_process import wait_for

_CRASHES_MAX = 8


def start_running_totals(directory, brokers, *properties):
    """Start the Kafka Streams job, with its state in ``directory``."""
    java = ["java", *QUICK_JVM, f"-Djava.io.tmpdir={directory}"]
    arguments = [
        "-cp",
        f"{needs.kafka_streams()}/*",
        Path(__file__).with_name("RunningTotals.java"),
        brokers,
        directory / "state",
        *properties,
    ]
    return closing(Process([*java, *arguments], directory / "kafka-streams.log"))


class Output(NamedTuple):
    """A job's output topic, the fields of its messages, and the query that predicts them."""

    topic: str
    columns: tuple[str, ...]
    query: str


class Pipeline:
    """The job's input and output. Tests pause mid-window, so there is always state to lose."""

    def __init__(self, cluster, client, directory, output, brokers=None):
        self.cluster, self.client, self.directory, self.output = cluster, client, directory, output
        self.brokers = brokers or bootstrap_servers(cluster)
        client.topics().put(output.topic, partitions=PARTITIONS)
        self.shop = Shop(client)
        self.shop.advance(25)

    def expected(self):
        """Run the query. Its variable ``closed_ms`` is the end of the last closed window."""
        import duckdb

        closed_ms = self.shop.start_ms + self.shop.elapsed_s // 10 * 10_000
        with duckdb.connect() as database:
            for topic, events in self.shop.events.items():
                path = self.directory / f"{topic}.json"
                path.write_text(json.dumps([one | {"position": n} for n, one in enumerate(events)]))
                database.read_json(str(path)).create(topic)
            database.execute(f"SET VARIABLE closed_ms = {closed_ms}")
            rows = database.execute(self.output.query).fetchall()
        assert rows and len(rows) == len(set(rows))
        return set(rows)

    def results(self):
        """Read the output over HTTP."""
        messages = self.client.read(self.output.topic, follow=False)
        return [self._to_row(message.json()) for message in messages]

    def kafka_results(self, isolation_level):
        """Read the output with a Kafka consumer."""
        config = {
            "bootstrap.servers": self.brokers,
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": isolation_level,
        }
        rows, finished = [], set()
        with closing(Consumer(config)) as consumer:
            consumer.assign(
                [TopicPartition(self.output.topic, n, OFFSET_BEGINNING) for n in range(PARTITIONS)]
            )

            def is_at_end():
                while (message := consumer.poll(0)) is not None:
                    if message.error():
                        assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                        finished.add(message.partition())
                    else:
                        rows.append(self._to_row(json.loads(message.value())))
                return len(finished) == PARTITIONS

            wait_for(is_at_end, "the end of the output")
        return rows

    def assert_matches_duckdb(self, *engines):
        """Wait for every result. A result may be repeated, but never with other values."""
        expected = self.expected()

        def is_complete():
            for engine in engines:
                engine.check()
            results = set(self.results())
            assert results <= expected, results - expected
            return results == expected

        wait_for(is_complete, f"{len(expected)} results")

    def assert_exactly_once(self):
        """Check that readers of committed messages get each result once."""
        expected = sorted(self.expected())
        assert sorted(self.results()) == expected
        assert sorted(self.kafka_results("read_committed")) == expected

    def advance_until_results_are_uncommitted(self, engine):
        """Publish input until an open transaction writes to the output, and return its id."""
        polls = count()

        def find_transaction():
            engine.check()
            # A transaction can begin and end between two polls, so the input has to continue.
            if next(polls) % 40 == 0:
                self.shop.advance(10)
            for one in self.client.get("/v1/transactions")["transactions"]:
                topics = {partition["topic"] for partition in one["partitions"]}
                if one["state"] == "open" and self.output.topic in topics:
                    return one["id"]
            return None

        return wait_for(find_transaction, "an open transaction", interval_s=0.05)

    def crash_during_transaction(self, engine, crash_engine):
        """Crash the engine and restart its transaction coordinator. Return the transactional id.

        The transaction may commit just before the crash, so this repeats until one is aborted.
        """
        for _ in range(_CRASHES_MAX):
            transactional_id = self.advance_until_results_are_uncommitted(engine)
            crash_engine()
            node = transaction_coordinator_of(self.cluster, transactional_id)
            node.kill()
            node.start()
            self.shop.advance(20)
            self.assert_matches_duckdb(engine)
            if len(self.kafka_results("read_uncommitted")) > len(self.results()):
                return transactional_id
        raise AssertionError(f"none of {_CRASHES_MAX} crashes left an aborted result")

    def kill_coordinator_during_transaction(self, engine):
        """Kill the coordinator of an open transaction, and let the engine continue without it."""
        transactional_id = self.advance_until_results_are_uncommitted(engine)
        transaction_coordinator_of(self.cluster, transactional_id).kill()
        self.shop.advance(20)
        self.assert_matches_duckdb(engine)

    def wait_for_commit(self, group, topic):
        partitions = self.client.topics().get(topic).partitions
        ends = {one.partition: one.high_offset for one in partitions}
        wait_for(lambda: committed_offsets(self.brokers, group, topic) == ends, "a checkpoint")

    def _to_row(self, result):
        return tuple(result[column] for column in self.output.columns)
