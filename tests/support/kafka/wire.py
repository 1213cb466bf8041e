"""A minimal Kafka client for exact requests. kio and aiokafka encode and decode its messages."""

import socket
from dataclasses import is_dataclass
from datetime import timedelta
from itertools import count
from uuid import UUID

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader

from sprawl.kafka.codec import encode_frame, fields_of
from sprawl.kafka.errors import ErrorCode

PRODUCE, FETCH, LIST_OFFSETS, METADATA = range(4)


def batch(*values, producer=(-1, -1, -1), codec=0, timestamp=None):
    """Build a record batch. ``producer`` is its id, epoch and sequence."""
    builder = DefaultRecordBatchBuilder(2, codec, 0, *producer, 1 << 24)
    for offset, value in enumerate(values):
        builder.append(offset, timestamp, None, value, [])
    return bytes(builder.build())


def batches(data):
    found, parser = [], MemoryRecords(bytes(data))
    while parser.has_next():
        found.append(parser.next_batch())
        assert found[-1].validate_crc()
    return found


def batch_epochs(partition):
    """Return the leader epoch of each fetched batch."""
    found, rest = [], partition.records
    while rest:
        found.append(int.from_bytes(rest[12:16], signed=True))
        rest = rest[12 + int.from_bytes(rest[8:12]) :]
    return found


def values(partition):
    found = batches(partition.records)
    return [record.value for one in found if not one.is_control_batch for record in one]


def frame(key, version, fields, number=0):
    header = {"request_api_key": key, "request_api_version": version, "correlation_id": number}
    return encode_frame(load_request_schema(key, version), header, fields)


def topic_fields(topic):
    """Identify a topic by name or UUID."""
    return {"topic_id": topic} if isinstance(topic, UUID) else {"name": topic, "topic": topic}


def produce_request(topic, records, partition=0, acks=-1):
    return produce_batches(topic, [(partition, records)], acks)


def produce_batches(topic, batches, acks=-1):
    """Return a Produce request for pairs of a partition and its batch."""
    data = [{"index": index, "records": records} for index, records in batches]
    topics = [{**topic_fields(topic), "partition_data": data}]
    return {"acks": acks, "timeout": timedelta(seconds=30), "topic_data": topics}


def padded(data, size):
    """Extend a frame to ``size`` bytes after its length. Brokers ignore the added bytes."""
    return size.to_bytes(4) + data[4:].ljust(size, b"\0")


def error_codes(value):
    """Return the set of error codes anywhere in a response."""
    if is_dataclass(value):
        value = tuple(getattr(value, field.name) for field in fields_of(type(value)))
    if isinstance(value, tuple):
        return set().union(*map(error_codes, value))
    return {value} if isinstance(value, ErrorCode) and value else set()


def fetch_request(
    topic, offset=0, partition=0, wait_s=0, min_bytes=1, max_bytes=1 << 20, *, epoch=-1
):
    wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": max_bytes}
    topics = [{**topic_fields(topic), "partitions": [wanted | {"current_leader_epoch": epoch}]}]
    return {"max_wait": timedelta(seconds=wait_s), "min_bytes": min_bytes, "topics": topics}


class Wire:
    def __init__(self, port, host="127.0.0.1"):
        self.socket = socket.create_connection((host, port), 60)
        self._input = self.socket.makefile("rb")
        self._numbers = count()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._input.close()
        self.socket.close()

    def start_tls(self, context, server_name):
        self._input.close()
        self.socket = context.wrap_socket(self.socket, server_hostname=server_name)
        self._input = self.socket.makefile("rb")

    def send(self, key, version, fields):
        """Send a request and return the arguments for ``receive``."""
        number = next(self._numbers)
        self.socket.sendall(frame(key, version, fields, number))
        return key, version, number

    def receive(self, key, version, number):
        data = self._input.read(int.from_bytes(self._input.read(4)))
        if not data:
            raise ConnectionResetError
        schema = load_response_schema(key, version)
        header, start = entity_reader(schema.__header_schema__)(data, 0)
        response, size = entity_reader(schema)(data, start)
        assert (header.correlation_id, start + size) == (number, len(data))
        return response

    def call(self, key, version, fields):
        return self.receive(*self.send(key, version, fields))

    def exchange_raw(self, token):
        """Send a SASL token without a Kafka header, and return the broker's."""
        self.socket.sendall(len(token).to_bytes(4) + token)
        if not (size := self._input.read(4)):
            raise ConnectionResetError
        return self._input.read(int.from_bytes(size))

    def is_closed(self):
        """Wait for a response or the end of the connection."""
        try:
            return not self._input.read(1)
        except ConnectionResetError:
            return True

    def produce(self, *arguments, version=8, **options):
        response = self.call(PRODUCE, version, produce_request(*arguments, **options))
        return response.responses[0].partition_responses[0]

    def fetch(self, *arguments, version=11, **options):
        response = self.call(FETCH, version, fetch_request(*arguments, **options))
        return response.responses[0].partitions[0]

    def offset(self, topic, timestamp, version=6):
        topics = [{"name": topic, "partitions": [{"timestamp": timestamp}]}]
        return self.call(LIST_OFFSETS, version, {"topics": topics}).topics[0].partitions[0]

    def metadata(self, *names, version=9, **fields):
        topics = [topic_fields(name) for name in names] or None
        return self.call(METADATA, version, {"topics": topics, **fields})

    def leader_epoch(self, topic, partition=0):
        return self.metadata(topic).topics[0].partitions[partition].leader_epoch

    def epoch_end(self, topic, epoch, current=-1, version=4):
        wanted = {"leader_epoch": epoch, "current_leader_epoch": current}
        topics = [{"topic": topic, "partitions": [wanted]}]
        return self.call(23, version, {"topics": topics}).topics[0].partitions[0]

    def login(self, token):
        assert not self.call(17, 1, {"mechanism": "PLAIN"}).error_code
        return self.call(36, 2, {"auth_bytes": f"\0token\0{token}".encode()})
