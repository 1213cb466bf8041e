"""Clients for either side of a mirror, and the ``sprawlctl mirror`` commands between them."""

import json
import operator
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from tests.support.kafka.deployment import TIMEOUT_S, result, unique
from tests.support.programs.child_process import Program, wait_for

TRANSACTION_SETTINGS = {
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
}


class Side:
    """A cluster as Kafka clients see it."""

    def __init__(self, address, security=None):
        self.address = address
        self.config = {"bootstrap.servers": address, "log_level": 2, **(security or {})}
        self.admin = AdminClient(self.config)

    def create(self, topic, partitions=1, configs=None):
        result(self.admin.create_topics([NewTopic(topic, partitions, config=configs or {})]))
        wait_for(lambda: topic in self.topics(), topic)
        return topic

    def topics(self):
        return self.admin.list_topics(timeout=TIMEOUT_S).topics

    def config_of(self, topic, name):
        return result(self.admin.describe_configs([ConfigResource("topic", topic)]))[name].value

    def producer(self, config=None):
        defaults = {"enable.idempotence": True, "message.max.bytes": 30 << 20}
        return Producer(self.config | defaults | (config or {}))

    def produce(self, topic, records, producer=None):
        """Send records, each of which is a number, a value or the arguments of ``produce``."""
        producer, errors = self.producer() if producer is None else producer, []
        for one in records:
            fields = {"key": f"k{one}", "value": str(one)} if isinstance(one, int) else one
            fields = fields if isinstance(fields, dict) else {"value": fields}
            producer.produce(topic, **fields, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT_S) == 0 and not any(errors), errors

    def begin(self, topic, records):
        """Send records in a transaction, and return its producer."""
        producer = self.producer(
            {"transactional.id": unique("t"), "transaction.timeout.ms": 600_000}
        )
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        self.produce(topic, records, producer)
        return producer

    @contextmanager
    def traffic(self, topic, first):
        """Produce consecutive numbers in the background, and yield the list of those sent."""
        sent, is_done, producer = [], Event(), self.producer()

        def send():
            while not is_done.wait(0.1):
                numbers = range(first + len(sent), first + len(sent) + 20)
                self.produce(topic, numbers, producer)
                sent.extend(numbers)

        with ThreadPoolExecutor(1) as thread:
            sender = thread.submit(send)
            try:
                wait_for(lambda: sent, "traffic")
                yield sent
            finally:
                is_done.set()
            sender.result()

    def trim(self, topic, offset):
        result(self.admin.delete_records([TopicPartition(topic, 0, offset)]))

    def consumer(self, group="unused"):
        config = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        return closing(Consumer(self.config | config | {"fetch.wait.max.ms": 100}))

    def watermarks(self, topic, partition=0):
        def query():
            # Each attempt needs a new client, because librdkafka caches the lack of a leader.
            with self.consumer() as consumer:
                return consumer.get_watermark_offsets(TopicPartition(topic, partition), 10)

        return _retry(query)

    def commit(self, group, topic, *position):
        """Commit an offset, and optionally its metadata, in partition 0."""
        offsets = [TopicPartition(topic, 0, *position)]
        with self.consumer(group) as consumer:
            _retry(lambda: consumer.commit(offsets=offsets, asynchronous=False))

    def committed(self, group, topic):
        with self.consumer(group) as consumer:
            return _retry(lambda: consumer.committed([TopicPartition(topic, 0)], TIMEOUT_S))[0]

    def consume(self, group, topic, count):
        """Join a group, commit after ``count`` records, and return their values as numbers."""
        values = []
        with self.consumer(group) as consumer:
            consumer.subscribe([topic])

            def has_all():
                while len(values) < count and (message := consumer.poll(0)) is not None:
                    values.append(int(message.value()))
                return len(values) == count

            wait_for(has_all, lambda: f"{len(values)} of {count} records")
            consumer.commit(asynchronous=False)
        return values

    def dump(self, topic, fields="%p %o %T %K %k %h %S %s"):
        """Return the sorted lines that kcat prints for a topic's committed records."""
        options = [f"-X{name}={value}" for name, value in self.config.items()]
        command = ["kcat", *options, "-C", "-t", topic, "-eqZ", "-f", rf"{fields}\n"]
        return sorted(subprocess.check_output(command, timeout=120).splitlines())


class Mirror:
    """Runs commands. ``options`` describe the target."""

    def __init__(self, source, urls, *options):
        self._source, self._options = source, ["-n", ",".join(urls), *options]

    def command(self, verb, *arguments):
        needs_source = verb not in ("status", "forget") and "--force" not in arguments
        source = ["--source", self._source] if needs_source else []
        words = [verb, *source, *arguments, *self._options]
        return [sys.executable, "-m", "sprawl.cli.ctl", "mirror", *map(str, words)]

    def running(self, *arguments, **environment):
        return Program(*self.command("run", "--interval=500ms", *arguments), **environment)

    def call(self, *arguments, status=0):
        """Return the printed rows, or standard error if there are none."""
        command = self.command(*arguments, "-o", "json")
        done = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
        assert status in (None, done.returncode), done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return json.loads(done.stdout) if done.stdout else done.stderr

    def promote(self, *arguments, status=0):
        return self.call("promote", "--quiet-period=200ms", *arguments, status=status)


def wait_for_copy(source, target, *topics):
    """Wait until every partition has the same start and end offsets on both sides."""

    def offsets(side):
        listed = side.topics()
        with side.consumer() as consumer:
            return {
                (name, n): consumer.get_watermark_offsets(TopicPartition(name, n), TIMEOUT_S)
                for name in listed.keys() & topics
                for n in listed[name].partitions
            }

    def both():
        return _retry(lambda: (offsets(source), offsets(target)))

    wait_for(lambda: operator.eq(*both()), both, interval_s=1)


def wait_for_log(program, text):
    wait_for(lambda: program.lines() is not None and text in program.log, text)


def _retry(request):
    """Repeat a request while a coordinator or leader is unavailable."""
    errors = []

    def attempt():
        try:
            return request()
        except KafkaException as error:
            errors.append(error)

    return wait_for(attempt, lambda: errors[-1])
