"""Requests to mirror topics, as a copier sends them."""

from msgspec import json, msgpack

IMPORT = {"Content-Type": "application/vnd.sprawl.import+msgpack"}
SOURCE = {"cluster_id": "east", "topic_id": "t1"}
FIRST_TIMESTAMP_MS = 1_600_000_000_000


def record(offset):
    """Return a record whose fields follow from its offset."""
    headers = [("h", b"%d" % offset), ("null", None)] if offset % 5 == 0 else None
    return offset, FIRST_TIMESTAMP_MS + offset % 997, b"k%d" % offset, b"%d" % offset, headers


def history_record(offset, subscription, topic):
    """Return a record of a subscription's history, about a job in ``topic``."""
    fields = {"outcome": "failed", "subscription": subscription, "topic": topic, "attempt": 1}
    value = json.encode(fields | {"message_id": "a-0-0", "ended_at": "2026-01-01T00:00:00.000Z"})
    return offset, FIRST_TIMESTAMP_MS, None, value, [("history-outcome", b"failed")]


def import_body(expected_end, records, end=None, start=0, codec=0):
    end = records[-1][0] + 1 if end is None else end
    return msgpack.encode((expected_end, start, end, codec, records))
