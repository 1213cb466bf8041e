"""A Kafka producer and group member that sends exact requests, and retries across faults."""

import time
from collections import Counter
from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl.delivery.groups.consumer_protocol import assigned_partitions
from sprawl.kafka.errors import ErrorCode
from tests.accounting.context import Context
from tests.accounting.model import Message, Topic, Violation
from tests.support.kafka import wire
from tests.support.kafka.nodes import connect

_COMMIT, _FETCH_OFFSETS, _FIND, _JOIN, _HEARTBEAT, _LEAVE, _SYNC = range(8, 15)
_CONSUMER_HEARTBEAT = 68
_INIT, _ADD_PARTITIONS, _ADD_OFFSETS, _END, _COMMIT_IN_TRANSACTION = 22, 24, 25, 26, 28
_TIMEOUT = timedelta(minutes=10)
_RETRIABLE = {
    ErrorCode.not_coordinator,
    ErrorCode.coordinator_not_available,
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.concurrent_transactions,
    ErrorCode.leader_not_available,
    ErrorCode.not_leader_or_follower,
    ErrorCode.not_enough_replicas,
    ErrorCode.not_enough_replicas_after_append,
    ErrorCode.request_timed_out,
    ErrorCode.unknown_topic_or_partition,
    ErrorCode.unstable_offset_commit,
    ErrorCode.kafka_storage_error,
}
_FENCED = {ErrorCode.producer_fenced, ErrorCode.invalid_producer_epoch}


@dataclass(frozen=True)
class Batch:
    """Records for one partition, as pairs of a key and a payload, and their encoding."""

    topic: Topic
    partition: int
    records: list[tuple[str, str]]
    data: bytes


class KafkaClient:
    """A client of the context's user. With a ``transactional_id``, it produces in transactions."""

    def __init__(self, context: Context, transactional_id: str | None = None) -> None:
        self._context, self._transactional_id = context, transactional_id
        self._producer = -1, -1
        self._sequences = Counter[tuple[str, int]]()
        self._member: dict[str, object] = {}
        self._preferred_node = ""
        self.assigned: set[int] = set()
        """The partitions that the group has assigned to this member."""

    def init_producer(self) -> None:
        if self._transactional_id:
            self._context.model.has_transactions = True
            self._call(_FIND, 3, {"key": self._transactional_id, "key_type": 1})
        response = self._call(_INIT, 4, {"transaction_timeout": _TIMEOUT})
        self._producer = response.producer_id, response.producer_epoch

    def draft_batch(
        self, topic: Topic, skipped: int = 0, prefix: str = "m", suffix: str = ""
    ) -> Batch:
        context = self._context
        partition = context.random.randrange(topic.partition_count)
        records = [
            (context.random.choice("abcd"), context.next_payload(skipped + at, prefix) + suffix)
            for at in range(context.random.randint(1, 3))
        ]
        sequence, is_transactional = self._sequences[topic.id, partition], self._transactional_id
        self._sequences[topic.id, partition] += len(records)
        builder = DefaultRecordBatchBuilder(
            2, 0, bool(is_transactional), *self._producer, sequence, 1 << 20
        )
        for at, (key, payload) in enumerate(records):
            builder.append(at, time.time_ns() // 1_000_000, key.encode(), payload.encode(), [])
        return Batch(topic, partition, records, bytes(builder.build()))

    def produce(self, batch: Batch) -> int:
        """Send a batch, and return the offset of its first record."""
        name = batch.topic.name
        if self._transactional_id:
            topics = [{"name": name, "partitions": [batch.partition]}]
            self._call(_ADD_PARTITIONS, 3, {"v3_and_below_topics": topics})
        request = wire.produce_request(name, batch.data, batch.partition)
        (found,) = self._call(wire.PRODUCE, 8, request).responses[0].partition_responses
        self._context.log(f"{batch.records} to {name}/{batch.partition} at {found.base_offset}")
        return found.base_offset

    def record(self, batch: Batch, base_offset: int) -> None:
        """Add a committed batch to the model."""
        topic, partition = batch.topic, batch.partition
        for offset, (key, payload) in enumerate(batch.records, base_offset):
            message_id = f"{topic.id}-{partition}-{offset}"
            message = Message(message_id, payload, topic, partition, offset, key)
            message.has_producer_timestamp = True
            self._context.model.publish(message)

    def commit_offset_in_transaction(self, topic: Topic, partition: int, offset: int) -> None:
        self._call(_FIND, 3, {"key": topic.group})
        self._call(_ADD_OFFSETS, 3, {"group_id": topic.group})
        self._call(_COMMIT_IN_TRANSACTION, 3, _offset_fields(topic, partition, offset))

    def end_transaction(self, *, is_commit: bool) -> None:
        self._call(_END, 3, {"committed": is_commit})

    def expect_fenced(self) -> None:
        if not self._call(_END, 3, {"committed": True}, _FENCED).error_code:
            raise Violation(f"the fenced producer {self._transactional_id} committed", "G2")

    def join_group(self, topic: Topic) -> None:
        """Join as a static member, so that a repeated request replaces the first one's member."""
        # Version 0 of the consumer protocol's subscription: one topic, and no user data.
        name = topic.name.encode()
        metadata = b"\0\0\0\0\0\1" + len(name).to_bytes(2) + name + b"\xff" * 4
        fields = {
            "group_id": topic.group,
            "group_instance_id": self._context.step_id,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": metadata}],
            "session_timeout": _TIMEOUT,
            "rebalance_timeout": timedelta(seconds=10),
        }
        self._call(_FIND, 3, {"key": topic.group})
        restarts = {ErrorCode.rebalance_in_progress, ErrorCode.unknown_member_id}

        def is_joined() -> bool:
            self._member = {}
            joined = self._call(_JOIN, 5, fields)
            self._member = {
                "member_id": joined.member_id,
                "generation_id": joined.generation_id,
                "generation_id_or_member_epoch": joined.generation_id,
                "group_instance_id": self._context.step_id,
            }
            # A group is stored once it is stable.
            synced = self._call(_SYNC, 3, {"group_id": topic.group}, restarts)
            partitions = assigned_partitions(synced.assignment, {topic.name: topic.partition_count})
            self.assigned = {number for _, number in partitions}
            return not synced.error_code

        self._context.wait_until(f"a member joins {topic.group}", is_joined)

    def must_rejoin(self, topic: Topic) -> bool:
        """Send a classic heartbeat, and return whether it fails."""
        # A retry can arrive after the member's rebalance timeout.
        expected = {ErrorCode.rebalance_in_progress, ErrorCode.unknown_member_id}
        return bool(self._call(_HEARTBEAT, 3, {"group_id": topic.group}, expected).error_code)

    def join_with_consumer_protocol(self, topic: Topic) -> None:
        """Join or rejoin with ``group.protocol=consumer``, which gives up all partitions."""
        self._member = {"member_id": f"{self._context.step_id}-consumer"}
        fields = {
            "group_id": topic.group,
            "member_epoch": 0,
            "rebalance_timeout": _TIMEOUT,
            "subscribed_topic_names": [topic.name],
            "topic_partitions": [],
        }
        topics = self._call(_CONSUMER_HEARTBEAT, 1, fields).assignment.topic_partitions
        self.assigned = {number for one in topics for number in one.partitions}

    def leave_group(self, topic: Topic) -> None:
        fields = {"group_id": topic.group, "members": [self._member]}
        # An earlier attempt may have succeeded.
        self._call(_LEAVE, 3, fields, {ErrorCode.unknown_member_id})

    def fetch_offsets(self, topic: Topic) -> dict[int, int]:
        topics = [{"name": topic.name, "partition_indexes": list(range(topic.partition_count))}]
        fields = {"group_id": topic.group, "topics": topics, "require_stable": True}
        rows = self._call(_FETCH_OFFSETS, 7, fields).topics[0].partitions
        return {
            one.partition_index: one.committed_offset for one in rows if one.committed_offset >= 0
        }

    def commit_offset(self, topic: Topic, partition: int, offset: int) -> None:
        self._call(_COMMIT, 7, _offset_fields(topic, partition, offset))

    def read(self, topic: Topic, partition: int, start: int) -> dict[int, str]:
        """Return the committed payloads from ``start`` or the log start offset, by offset."""
        payloads: dict[int, str] = {}
        offset = start
        while True:
            fields = wire.fetch_request(topic.name, offset, partition) | {"isolation_level": 1}
            response = self._call(wire.FETCH, 11, fields, {ErrorCode.offset_out_of_range})
            (found,) = response.responses[0].partitions
            if found.error_code:
                offset = start = self._log_start_offset(topic, partition, offset)
                continue
            next_offset = _add_committed(found, start, payloads)
            if max(offset, next_offset) >= found.high_watermark:
                return payloads
            if next_offset <= offset:
                self._context.sleep(0.2)
            offset = max(offset, next_offset)

    def _log_start_offset(self, topic: Topic, partition: int, rejected: int) -> int:
        topics = [
            {"name": topic.name, "partitions": [{"partition_index": partition, "timestamp": -2}]}
        ]
        offset = self._call(wire.LIST_OFFSETS, 6, {"topics": topics}).topics[0].partitions[0].offset
        if offset <= rejected:
            raise Violation(f"offset {rejected} of {topic.name}/{partition} is out of range", "G3")
        return offset

    def change_acls(self, key: int, fields: dict[str, Any]) -> None:
        """Send CreateAcls or DeleteAcls, which can both be repeated."""
        self._call(key, 3, fields)

    def _call(
        self, key: int, version: int, fields: dict[str, Any], expected: Container[int] = ()
    ) -> Any:
        """Offer a request to each node until one responds without a retriable error."""
        context, responses, seen = self._context, [], {}
        identity = dict(zip(("producer_id", "producer_epoch"), self._producer, strict=True))
        identity["transactional_id"] = self._transactional_id
        identity |= {f"v3_and_below_{name}": value for name, value in identity.items()}

        def attempt() -> bool:
            context.sleep(0)
            nodes = context.deployment.running
            for node in sorted(nodes, key=lambda one: one.name != self._preferred_node):
                with suppress(OSError), connect(node) as connection:
                    if context.token and connection.login(context.token).error_code:
                        continue
                    response = connection.call(key, version, identity | self._member | fields)
                    seen[node.name] = codes = wire.error_codes(response)
                    if not codes & _RETRIABLE:
                        if any(code not in expected for code in codes):
                            raise Violation(f"Kafka request {key} {fields} got {response}")
                        self._preferred_node = node.name
                        responses.append(response)
                        return True
            # Only this call restarts a single node that was killed during the request.
            context.deployment.await_kills()
            return False

        try:
            context.wait_until(f"Kafka request {key} succeeds", attempt)
        except Violation:
            context.log(f"last errors: {seen}")
            raise
        return responses[0]


def _offset_fields(topic: Topic, partition: int, offset: int) -> dict[str, Any]:
    partitions = [{"partition_index": partition, "committed_offset": offset}]
    return {"group_id": topic.group, "topics": [{"name": topic.name, "partitions": partitions}]}


def _add_committed(found: Any, start: int, payloads: dict[int, str]) -> int:
    """Add the committed records of a fetched partition, and return the next offset."""
    aborted = sorted(
        (one.first_offset, one.producer_id) for one in found.aborted_transactions or ()
    )
    aborting, next_offset = set(), 0
    for batch in wire.batches(found.records):
        next_offset = batch.next_offset
        while aborted and aborted[0][0] < next_offset:
            aborting.add(aborted.pop(0)[1])
        if batch.is_control_batch:
            aborting.discard(batch.producer_id)
        elif batch.producer_id not in aborting:
            payloads |= {one.offset: one.value.decode() for one in batch if one.offset >= start}
    return next_offset
