"""Generate requests that write, read and delete records."""

from datetime import timedelta

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from tests.kafka.differential.request_model import topic_fields

_TIMEOUT = timedelta(seconds=30)
_GZIP = 1
_NO_PRODUCER = -1, -1, -1


def _batch(choose):
    builder = DefaultRecordBatchBuilder(2, choose.usually(0, _GZIP), 0, *_NO_PRODUCER, 1 << 20)
    for offset in range(choose.randint(1, 3)):
        # Keys are unique, so the result does not depend on when a broker compacts.
        key = choose.usually(choose.randbytes(8), None)
        value = choose.usually(choose.randbytes(10), None, b"", choose.randbytes(2000))
        headers = choose.usually([], [("a", b"1"), ("a", None)], [("", b"")] * 70)
        builder.append(offset, choose.timestamp_ms(), key, value, headers)
    batch = bytes(builder.build())
    wrong_checksum = batch[:-1] + bytes([batch[-1] ^ 1])
    return choose.usually(batch, wrong_checksum, batch[:-1], batch * 2, b"")


def _topics(choose, partition, field="partitions"):
    return [
        topic_fields(name) | {field: [partition(at) for at in choose.distinct_partitions()]}
        for name in choose.distinct_topics()
    ]


def produce(choose, _version):
    topics = _topics(choose, lambda at: {"index": at, "records": _batch(choose)}, "partition_data")
    acks = choose.usually(-1, 1, 1, 2)
    return {"acks": acks, "timeout": _TIMEOUT, "topic_data": topics}


def fetch(choose, _version):
    def partition(at):
        return {"partition": at, "fetch_offset": choose.offset(), "partition_max_bytes": 1 << 20}

    return {"topics": _topics(choose, partition), "isolation_level": choose.randrange(2)}


def list_offsets(choose, _version):
    def partition(at):
        timestamp = choose.choice((-1, -2, -3, choose.timestamp_ms(), choose.timestamp_ms()))
        return {"partition_index": at, "timestamp": choose.usually(timestamp, 0, -4, -5, -99)}

    topics = _topics(choose, partition) * choose.usually(1, 2)
    isolation_level = choose.randrange(2)
    return {
        "replica_id": -1,
        "isolation_level": isolation_level,
        "topics": topics,
        "timeout": _TIMEOUT,
    }


def delete_records(choose, _version):
    topics = _topics(choose, lambda at: {"partition_index": at, "offset": choose.offset()})
    return {"topics": topics, "timeout": _TIMEOUT}


GENERATORS = {produce: 16, fetch: 10, list_offsets: 8, delete_records: 3}
"""The relative frequency of each generator, which is named after its API."""
