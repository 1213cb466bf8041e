"""Publish a record from Python, whichever node leads its topic.

Publishing is implemented once, in the Rust engine, and has three entry points:

- HTTP requests go from ``sprawl._hot`` straight to ``native/core/src/edge``. They never reach this
  package, and the endpoint table marks them ``implementation="native"``.
- WebSocket messages use ``Engine.publish_json``.
- Other Python code calls ``publish`` in this module, or runs ``PublishRecords`` for a batch.

A check that must apply to every publish therefore belongs in the engine.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import orjson

from sprawl._native import Engine, encode_batch
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.operations.requests.messages import PublishRecord, PublishRecords, RecordFailure
from sprawl.broker.operations.router import OperationRouter
from sprawl.client.codec import headers_of
from sprawl.errors import error_for

_MS_NS: Final = 1_000_000

Header = tuple[bytes, bytes | None]
"""A header's name and value. None is a null value."""

InheritedHeaders = tuple[bytes, Sequence[bytes]]
"""Encoded headers that precede a record's own, and the names among them to omit."""


class Record(NamedTuple):
    """A record to publish. The idempotency key, if any, makes retries safe."""

    topic: str
    key: bytes | None
    value: bytes | None
    headers: Sequence[Header]
    content_type: str | None = None
    idempotency_key: str | None = None
    inherited_headers: InheritedHeaders | None = None

    def encode(self, now_ns: int) -> bytes:
        """Encode the record as a batch. Raises InvalidRequest or TooLarge."""
        reserved = headers_of(None, self.content_type, None, self.idempotency_key) or []
        record = self.key, self.value, [*reserved, *self.headers], now_ns // _MS_NS
        return encode_batch([record], is_extended=True, inherited_headers=self.inherited_headers)


async def publish(router: OperationRouter, record: Record, now_ns: int) -> None:
    """Publish a record that has a key or an idempotency key, and wait until it is durable.

    Raises the error with which it was rejected, or Timeout if the outcome is unknown.
    """
    batch = record.encode(now_ns)
    await router.run(PublishRecord(record.topic, batch, record.key, record.idempotency_key or ""))


async def publish_local(
    engine: Engine, disk: DiskWaits, request: PublishRecord, now_ns: int
) -> None:
    """Append a record on its partition's leader, and wait for the topic's durability level."""
    while engine.dedup.awaits_key_lookup(request.topic, request.idempotency_key, now_ns):
        await disk.key_lookup()
    result, mark = engine.publish_record(request.topic, request.batch, now_ns)
    while (receipt := orjson.loads(result)).get("code") == "busy" and engine.has_key_lookups():
        # The key may be in a partition with another leader.
        await disk.key_lookup()
        result, mark = engine.publish_record(request.topic, request.batch, now_ns)
    # The caller relies on the record with which its key conflicts, so that must be durable too.
    if (code := receipt.get("code")) in (None, "idempotency_conflict"):
        await disk.synced(mark or engine.mark())
    if code is not None:
        raise error_for(code, receipt["detail"])


async def publish_records_local(
    engine: Engine, disk: DiskWaits, request: PublishRecords, now_ns: int
) -> list[RecordFailure]:
    """Append records on their leader, wait for the topic's durability level, and return failures."""
    failures, mark = engine.publish_records(request.topic, request.batch, now_ns)
    while engine.has_key_lookups() and any(code == "busy" for code, *_ in failures):
        # Some keys may be on disk. The records that were just stored will count as duplicates.
        disk.schedule_tick()
        await disk.key_lookup()
        failures, mark = engine.publish_records(request.topic, request.batch, now_ns)
    disk.schedule_tick()
    await disk.synced(mark or engine.mark())
    return [RecordFailure(*failure) for failure in failures]
