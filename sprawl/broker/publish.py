"""Publish a record from Python, whichever node leads its topic.

Publishing is implemented once, in the Rust engine, and has three entry points:

- HTTP requests go from ``sprawl._hot`` straight to ``native/core/src/edge``. They never reach this
  package, and the endpoint table marks them ``implementation="native"``.
- WebSocket messages use ``Engine.publish_json``.
- Other Python code calls ``publish`` in this module.

A check that must apply to every publish therefore belongs in the engine.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import orjson

from sprawl.broker.engine import Engine
from sprawl.broker.publish_remote import publish_remote
from sprawl.client.http import Connection
from sprawl.errors import InvalidRequest, TooLarge


class Record(NamedTuple):
    """A record to publish. The idempotency key makes retries safe."""

    topic: str
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[bytes, bytes]]
    content_type: str | None
    idempotency_key: str


async def publish(
    engine: Engine, connect: Callable[[], Connection], record: Record, now_ns: int
) -> tuple[dict[str, Any], int]:
    """Publish a record. Return its receipt or error, and the commit sequence to wait for.

    ``connect`` opens a loopback connection, which is used if another node leads the topic. Raises
    Unavailable if that node does not respond.
    """
    topic, key, value, headers, content_type, idempotency_key = record
    options: dict[str, Any] = {
        "content_type": content_type,
        "idempotency_key": idempotency_key,
        "now_ns": now_ns,
    }
    if engine.leads_topic(topic):
        result, mark = engine.publish_record(topic, key, value, headers, **options)
        return orjson.loads(result), mark
    try:
        return await publish_remote(engine, connect(), topic, key, value, headers, **options), 0
    except (InvalidRequest, TooLarge) as error:
        return {"code": error.code, "detail": error.detail}, 0
