"""A transactional producer that sends exact requests, and works with any Kafka broker."""

from collections import Counter
from copy import copy
from datetime import timedelta

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import TIMEOUT_S, unique
from tests.support.kafka.wire import FETCH, PRODUCE, Wire, batches, fetch_request, produce_request
from tests.support.polling import until

OFFSET_FETCH, FIND, INIT = 9, 10, 22
ADD_PARTITIONS, ADD_OFFSETS, END, WRITE_MARKERS, COMMIT_OFFSETS = range(24, 29)
DESCRIBE_PRODUCERS, DESCRIBE, LIST = 61, 65, 66
RETRIABLE = {
    ErrorCode.not_coordinator,
    ErrorCode.coordinator_not_available,
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.concurrent_transactions,
    ErrorCode.not_leader_or_follower,
    ErrorCode.not_enough_replicas,
}


def ports_of(nodes):
    return [node.settings["kafkaPort"] for node in nodes]


class Transactor:
    """Offers each request to the brokers in ``ports`` until one gives a final response.

    ``version`` is the transaction version. Methods that change a transaction return an error code.
    """

    def __init__(self, ports, version=2, *, name=None, timeout_s=60, token=None):
        self.ports, self.version, self.name = list(ports), version, name or unique("txn-")
        self.timeout_s, self.token = timeout_s, token
        self.producer = -1, -1
        self.sequences = Counter()
        self.port = None
        """The broker that gave the last final response."""

    def clone(self):
        """Return a client with the same identity, whose requests stand for delayed ones."""
        other = copy(self)
        other.sequences = self.sequences.copy()
        return other

    def ask(self, key, version, fields, select=lambda response: response):
        """Return the part of the final response that ``select`` picks, which has the error code."""
        seen = []

        def attempt():
            for port in self.ports:
                try:
                    with Wire(port) as wire:
                        if self.token:
                            wire.login(self.token)
                        result = select(wire.call(key, version, self.identity() | fields))
                except ConnectionError:
                    continue
                seen.append(_code_of(result))
                if seen[-1] not in RETRIABLE:
                    self.port = port
                    return result
            return None

        return until(attempt, lambda: seen[-8:], timeout_s=TIMEOUT_S, interval_s=0.02)

    def identity(self):
        fields = dict(zip(("producer_id", "producer_epoch"), self.producer, strict=True))
        fields["transactional_id"] = self.name
        return fields | {f"v3_and_below_{name}": value for name, value in fields.items()}

    def init(self, *, is_recovery=False):
        fields = {"transaction_timeout": timedelta(seconds=self.timeout_s)}
        if not is_recovery:
            fields |= {"producer_id": -1, "producer_epoch": -1}
        self.ask(FIND, 3, {"key": self.name, "key_type": 1})
        return self._adopt(self.ask(INIT, 4, fields))

    def started(self):
        assert not self.init()
        return self

    def add(self, topic, partition=0):
        def select(response):
            return response.results_by_topic_v3_and_below[0].results_by_partition[0]

        topics = [{"name": topic, "partitions": [partition]}]
        return _code_of(self.ask(ADD_PARTITIONS, 3, {"v3_and_below_topics": topics}, select))

    def produce(self, topic, value, partition=0, key=None):
        """Send a batch. In version 1, this does not add its partition."""
        sequence = self.sequences[topic, partition]
        builder = DefaultRecordBatchBuilder(2, 0, 1, *self.producer, sequence, 1 << 24)
        builder.append(0, None, key, value.encode(), [])
        code = self.ask(
            PRODUCE,
            10 + self.version,
            produce_request(topic, bytes(builder.build()), partition),
            lambda response: response.responses[0].partition_responses[0],
        ).error_code
        self.sequences[topic, partition] += not code
        return code

    def send(self, topic, value, partition=0):
        code = self.add(topic, partition) if self.version == 1 else ErrorCode.none
        return code or self.produce(topic, value, partition)

    def commit_offset(self, group, topic, offset, *, adds_group=True, **member):
        self.ask(FIND, 3, {"key": group})
        adds_group &= self.version == 1
        if adds_group and (code := self.ask(ADD_OFFSETS, 3, {"group_id": group}).error_code):
            return code
        topics = [{"name": topic, "partitions": [{"committed_offset": offset}]}]
        fields = {"group_id": group, "topics": topics, **member}
        return self.ask(COMMIT_OFFSETS, 3 + self.version, fields, _first_partition).error_code

    def commit(self):
        return self._end(is_commit=True)

    def abort(self):
        return self._end(is_commit=False)

    def describe(self):
        fields = {"transactional_ids": [self.name]}
        return self.ask(DESCRIBE, 0, fields, lambda response: response.transaction_states[0])

    def wait_for_state(self, state):
        until(lambda: self.describe().transaction_state == state, timeout_s=TIMEOUT_S)

    def offset(self, group, topic, *, is_stable=True):
        """Return a group's offset in partition 0, or the error code."""
        topics = [{"name": topic, "partition_indexes": [0]}]
        fields = {"group_id": group, "topics": topics, "require_stable": is_stable}
        found = self.ask(
            OFFSET_FETCH, 7, fields, lambda one: one if one.error_code else _first_partition(one)
        )
        return found.error_code or found.committed_offset

    def fetch(self, topic, partition=0, offset=0):
        fields = fetch_request(topic, offset, partition) | {"isolation_level": 1}
        return self.ask(FETCH, 11, fields, lambda response: response.responses[0].partitions[0])

    def read(self, topic, partition=0):
        """Wait until a partition has no open transaction, and return its committed values."""

        def stable_end():
            found = self.fetch(topic, partition)
            return found.last_stable_offset == found.high_watermark and [found.high_watermark]

        (end,), values, offset = until(stable_end, timeout_s=TIMEOUT_S), [], 0
        while offset < end:
            found = self.fetch(topic, partition, offset)
            starts = {
                (one.producer_id, one.first_offset) for one in found.aborted_transactions or ()
            }
            aborting = set()
            for one in batches(found.records):
                if (one.producer_id, one.base_offset) in starts:
                    aborting.add(one.producer_id)
                if one.is_control_batch:
                    aborting.discard(one.producer_id)
                elif one.producer_id not in aborting:
                    values += [record.value.decode() for record in one]
                offset = one.next_offset
        return values

    def _end(self, *, is_commit):
        response = self.ask(END, 3 + self.version, {"committed": is_commit})
        return self._adopt(response) if self.version == 2 else response.error_code

    def _adopt(self, response):
        producer = response.producer_id, response.producer_epoch
        if not response.error_code and producer != self.producer:
            self.producer = producer
            self.sequences.clear()
        return response.error_code


def _first_partition(response):
    return response.topics[0].partitions[0]


def _code_of(result):
    return getattr(result, "partition_error_code", None) or getattr(
        result, "error_code", ErrorCode.none
    )
