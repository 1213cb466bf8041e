"""Publish a record from Python, whichever node leads its topic.

Publishing is implemented once, in the Rust engine, and has three entry points:

- HTTP requests go from ``sprawl._hot`` straight to ``native/core/src/edge``. They never reach this
  package, and the endpoint table marks them ``implementation="native"``.
- WebSocket messages use ``Engine.publish_json``.
- Other Python code calls ``publish`` in this module.

A check that must apply to every publish therefore belongs in the engine.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import orjson

from sprawl._native import encode_batch
from sprawl.broker.engine import Engine
from sprawl.broker.publish_remote import publish_remote
from sprawl.client.codec import headers_of
from sprawl.client.http import Connection
from sprawl.errors import InvalidRequest, TooLarge

_MS_NS: Final = 1_000_000

Header = tuple[bytes, bytes | None]
"""A header's name and value. None is a null value."""


class Record(NamedTuple):
    """A record to publish. The idempotency key, if any, makes retries safe."""

    topic: str
    key: bytes | None
    value: bytes | None
    headers: Sequence[Header]
    content_type: str | None = None
    idempotency_key: str | None = None

    def encode(self, now_ns: int) -> bytes:
        """Encode the record as a batch. Raises InvalidRequest or TooLarge."""
        reserved = headers_of(None, self.content_type, None, self.idempotency_key) or []
        record = self.key, self.value, [*reserved, *self.headers], now_ns // _MS_NS
        return encode_batch([record], is_extended=True)


async def publish(
    engine: Engine, connect: Callable[[], Connection], record: Record, now_ns: int
) -> tuple[dict[str, Any], int]:
    """Publish a record. Return its receipt or error, and the commit sequence to wait for.

    ``connect`` opens a loopback connection, which is used if another node leads the topic. Raises
    Unavailable if that node does not respond.
    """
    try:
        batch = record.encode(now_ns)
    except (InvalidRequest, TooLarge) as error:
        return {"code": error.code, "detail": error.detail}, 0
    if engine.leads_topic(record.topic):
        result, mark = engine.publish_record(record.topic, batch, now_ns)
        return orjson.loads(result), mark
    keys = record.key, record.idempotency_key or ""
    return await publish_remote(engine, connect(), record.topic, batch, *keys), 0
