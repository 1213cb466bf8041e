"""Scenarios for any client and broker.

Each checks its own result and returns what the client observed, for comparison between brokers.
"""

import time
from collections import Counter

from tests.kafka.clients.records import Record
from tests.support.kafka.brokers import committed_offsets, create_topic

NOW_MS = time.time_ns() // 1_000_000


def record_fields(client, brokers, topic):
    """Nulls, empty fields, duplicate headers and unordered timestamps are preserved."""
    records = [
        Record(NOW_MS, b"key", "grüße 世界".encode()),
        Record(NOW_MS - 3_600_000, None, b"null key"),
        Record(NOW_MS + 5, b"null value", None),
        Record(NOW_MS, b"empty value", b""),
        Record(NOW_MS, b"", b"empty key"),
        Record(NOW_MS, b"headers", b"v", (("Hop", b"1"), ("Hop", b"2"), ("e", b""))),
        Record(NOW_MS, b"large", b"0123456789" * 90_000),
    ]
    if client.sends_null_headers:
        records.append(Record(NOW_MS, b"null header", b"v", (("n", None),)))
    create_topic(brokers, topic, 1)
    receipts = client.produce(brokers, topic, records)
    return _read_back(client, brokers, topic, records, receipts)


def compression(client, brokers, topic):
    """One partition holds highly compressible batches in every codec that the client has."""
    create_topic(brokers, topic, 1)
    records, receipts = [], set()
    for codec in client.codecs:
        batch = [Record(NOW_MS + n, f"{codec}-{n}".encode(), b"a" * 10_000) for n in range(20)]
        receipts |= client.produce(brokers, topic, batch, codec)
        records += batch
    return _read_back(client, brokers, topic, records, receipts)


def group_resumption(client, brokers, topic):
    """Keys keep their order, and a new member resumes at the group's committed offsets."""
    create_topic(brokers, topic, 6)
    consumed = []
    for numbers in (range(1000), range(1000, 1500)):
        records = [Record(NOW_MS + n, b"key-%d" % (n % 50), b"%d" % n) for n in numbers]
        receipts = client.produce(brokers, topic, records)
        consumed += _read_back(client, brokers, topic, records, receipts)
        counts = Counter(one.partition for one in consumed)
        assert len(counts) == 6
        assert committed_offsets(brokers, topic, topic) == counts
    return consumed


def _read_back(client, brokers, topic, records, receipts):
    consumed = client.consume(brokers, topic, topic, len(records))
    if not client.sets_timestamps:
        assert all(one.record.timestamp_ms >= NOW_MS for one in consumed)
        records = [record._replace(timestamp_ms=0) for record in records]
        consumed = [one._replace(record=one.record._replace(timestamp_ms=0)) for one in consumed]
    assert by_key(one.record for one in consumed) == by_key(records)
    assert receipts and receipts <= {(one.partition, one.offset) for one in consumed}
    return consumed


def by_key(records):
    """Group records by key, keeping their order."""
    groups = {}
    for record in records:
        groups.setdefault(record.key, []).append(record)
    return groups


SCENARIOS = [record_fields, compression, group_resumption]
