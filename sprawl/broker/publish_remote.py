"""Publishes a record of the node itself to a topic whose partitions other nodes lead.

In: the record, and a connection to this node as a client has one. Out: a receipt, or why it is not
stored. Invariant: a receipt says that the record is as durable as its topic makes anything.
"""

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

import orjson

from sprawl._native import partition_of_key
from sprawl.broker.engine import Engine
from sprawl.client.codec import encode_batch, headers_of
from sprawl.client.http import Connection, Request, Response
from sprawl.errors import ConnectionFailed, Unavailable

_BATCH = (("Content-Type", "application/x-sprawl-batch"),)
_MS_NS = 1_000_000


async def ask_leader(connection: Connection, request: Request, what: str) -> Response:
    """What whoever leads ``what`` answers to the only request of a connection.

    Raises Unavailable when nobody does: whether it was done is not known.
    """
    try:
        return await connection.send(request)
    except ConnectionFailed as error:
        raise Unavailable(f"{what} cannot be reached: {error.detail}") from error
    finally:
        connection.close()


async def publish_remote(
    engine: Engine,
    connection: Connection,
    topic: str,
    key: bytes | None,
    value: bytes,
    headers: Sequence[tuple[bytes, bytes]],
    *,
    content_type: str | None,
    idempotency_key: str,
    now_ns: int,
) -> dict[str, Any]:
    """The receipt of the batch that the record was stored in, or a problem.

    Raises Unavailable when nobody answered: whether it is stored is not known, and the same key
    stores it once.
    """
    reserved = headers_of(None, content_type, None, idempotency_key) or []
    batch = encode_batch([(key, value, [*reserved, *headers], now_ns // _MS_NS)])
    target = f"/v1/topics/{quote(topic, safe='')}/messages"
    known = engine.topic_get(topic)
    if known is not None:
        # A batch says nothing of the keys in it.
        name = idempotency_key.encode() if key is None else key
        target += f"?partition={partition_of_key(name, len(known['partitions']))}"
    response = await ask_leader(
        connection, Request("POST", target, _BATCH, batch), f"topic {topic}"
    )
    answer: dict[str, Any] = orjson.loads(response.body)
    results: list[dict[str, Any]] = answer.get("results", [answer])
    return results[0]
