"""Clients that keep writing and consuming while nodes restart, and record what was acknowledged."""

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import httpx
from confluent_kafka import Consumer, KafkaException, Producer

from tests.compat.cases import call, read
from tests.compat.job_traffic import JobTraffic
from tests.support.kafka.brokers import committed_offsets
from tests.support.polling import until

PARTITIONS = 8
_PAUSE_S = 0.05
_ROUND_PAUSE_S = 1
_DEADLINE_S = 180
# Errors after which a client repeats its request. Any other status fails the test.
_RETRIED = {503, 504}


def _is_poison(payload):
    return int(payload) % 10 == 7


class Traffic:
    """An HTTP publisher, a subscription worker, a Kafka producer and group, and ``JobTraffic``.

    Every client uses all nodes. The worker dead-letters every tenth message.
    """

    def __init__(self, nodes):
        self._nodes = nodes
        self._brokers = ",".join(f"127.0.0.1:{n.settings['SPRAWL_KAFKA_PORT']}" for n in nodes)
        self._stop_writing, self._stop = threading.Event(), threading.Event()
        self._pool = ThreadPoolExecutor(5)
        self._jobs = JobTraffic(nodes)
        # The id of each payload published over HTTP, and the position of each one sent to Kafka.
        self._published, self._produced = {}, {}
        self._delivered, self._settled, self._consumed = set(), set(), set()
        self._committed = {}

    def __enter__(self):
        first = self._nodes[0]
        for topic in ("jobs", "events"):
            call(first, "PUT", f"/v1/topics/{topic}", {"partitions": PARTITIONS})
        config = {"topics": ["jobs"], "from": "earliest", "lease_s": 5, "max_attempts": 0}
        call(first, "PUT", "/v1/subscriptions/work", config)
        self._jobs.set_up()
        writers = self._publish, self._produce, self._run_rounds
        self._writers = [self._pool.submit(run) for run in writers]
        self._readers = [self._pool.submit(run) for run in (self._work, self._consume)]
        return self

    def __exit__(self, *_):
        self._stop_writing.set()
        self._stop.set()
        self._pool.shutdown()

    def wait_for_progress(self, count=20):
        """Wait until each client has handled ``count`` more messages, or raise its error."""
        records = (self._published, self._produced, self._settled, self._consumed)
        goals = [len(one) + count for one in records]
        rounds = len(self._jobs.receipts)
        self._until(lambda: all(len(one) >= goal for one, goal in zip(records, goals, strict=True)))
        self._until(lambda: len(self._jobs.receipts) >= rounds + 2)

    def finish(self):
        """Stop writing, and check that each acknowledged message is stored once and was consumed."""
        self._stop_writing.set()
        for writer in self._writers:
            writer.result(_DEADLINE_S)
        for node in self._nodes:
            jobs, events = (read(node, topic)[0] for topic in ("jobs", "events"))
            assert Counter((one["payload"], one["id"]) for one in jobs) == Counter(
                self._published.items()
            )
            stored = Counter((one["payload"], (one["partition"], one["offset"])) for one in events)
            assert stored == Counter(self._produced.items())

        node = self._nodes[-1]
        self._until(lambda: self._delivered == self._published.keys())
        ends = {partition: offset + 1 for partition, offset in sorted(self._produced.values())}
        self._until(lambda: committed_offsets(self._brokers, "readers", "events") == ends)
        assert self._consumed == set(self._produced.items())
        self._until(lambda: call(node, "GET", "/v1/subscriptions/work")["backlog"] == 0)
        poison = sorted(filter(_is_poison, self._published))
        self._until(lambda: len(read(node, "work.dead")[0]) >= len(poison))
        assert sorted(letter["payload"] for letter in read(node, "work.dead")[0]) == poison
        self._jobs.finish()

    def _until(self, condition):
        def holds():
            for client in (*self._writers, *self._readers):
                if client.done():
                    client.result()
            return condition()

        until(holds, timeout_s=_DEADLINE_S)

    def _post(self, http, node, path, **options):
        """Return the body of a successful response, or None if the request must be repeated."""
        try:
            response = http.post(node.url + path, **options)
        except httpx.TransportError:
            return None
        assert response.is_success or response.status_code in _RETRIED, (path, response.text)
        return response.json() if response.is_success else None

    def _publish(self):
        with httpx.Client(timeout=30) as http:
            is_acknowledged = True
            for node in itertools.cycle(self._nodes):
                # A message with an unknown outcome is retried even after writing has stopped.
                if self._stop.wait(_PAUSE_S) or (is_acknowledged and self._stop_writing.is_set()):
                    return
                payload = str(len(self._published))
                headers = {"Idempotency-Key": payload, "Sprawl-Key": payload}
                path = "/v1/topics/jobs/messages"
                receipt = self._post(http, node, path, content=payload, headers=headers)
                if is_acknowledged := receipt is not None:
                    self._published[payload] = receipt["id"]

    def _run_rounds(self):
        while not self._stop_writing.wait(_ROUND_PAUSE_S):
            self._jobs.run_round()

    def _work(self):
        with httpx.Client(timeout=30) as http:
            for node in itertools.cycle(self._nodes):
                if self._stop.wait(_PAUSE_S):
                    return
                path = "/v1/subscriptions/work"
                page = self._post(http, node, f"{path}:pull", json={"max": 50, "wait_s": 1})
                messages = page["messages"] if page else []
                payloads = {message["payload"] for message in messages}
                assert not payloads & self._settled, "a settled message was delivered again"
                self._delivered |= payloads
                for verb in ("ack", "term"):
                    chosen = [m for m in messages if _is_poison(m["payload"]) == (verb == "term")]
                    body = {"ack_ids": [message["ack_id"] for message in chosen]}
                    if chosen and (done := self._post(http, node, f"{path}:{verb}", json=body)):
                        results = zip(chosen, done["results"], strict=True)
                        self._settled |= {m["payload"] for m, result in results if result == "ok"}

    def _produce(self):
        errors = []

        def record(error, message):
            if error is None:
                self._produced[message.value().decode()] = message.partition(), message.offset()
            else:
                errors.append(error)

        config = {"bootstrap.servers": self._brokers, "enable.idempotence": True, "log_level": 2}
        producer = Producer(config)
        for number in itertools.count():
            if self._stop_writing.wait(_PAUSE_S):
                break
            producer.produce("events", str(number), partition=number % PARTITIONS, callback=record)
            producer.poll(0)
            assert not errors
        while producer.flush(1) and not self._stop.is_set():
            pass
        assert not errors

    def _consume(self):
        config = {
            "bootstrap.servers": self._brokers,
            "group.id": "readers",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "session.timeout.ms": 10_000,
            "log_level": 2,
        }
        ends = Counter()
        with closing(Consumer(config)) as consumer:
            consumer.subscribe(["events"])
            while not self._stop.is_set():
                for message in consumer.consume(100, 0.2):
                    if message.error() is None:
                        position = partition, offset = message.partition(), message.offset()
                        assert offset >= self._committed.get(partition, 0), "a commit was lost"
                        assert offset <= ends[partition], f"{position} follows {ends}"
                        ends[partition] = max(ends[partition], offset + 1)
                        self._consumed.add((message.value().decode(), position))
                # A commit fails if nothing is new, or during a rebalance.
                with suppress(KafkaException):
                    for one in consumer.commit(asynchronous=False):
                        if one.error is None and one.offset >= 0:
                            self._committed[one.partition] = one.offset
