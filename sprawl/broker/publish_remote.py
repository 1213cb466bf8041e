"""Publish a record to a topic led by other nodes, through a loopback connection."""

from typing import Any
from urllib.parse import quote

import orjson

from sprawl.broker.engine import Engine
from sprawl.client.http import Connection, Request, Response
from sprawl.client.routing import partition_of
from sprawl.errors import ConnectionFailed, Unavailable

_BATCH = (("Content-Type", "application/x-sprawl-batch"),)


async def request_leader(connection: Connection, request: Request, what: str) -> Response:
    """Send one request over a loopback connection, close it, and return the leader's response.

    Raises Unavailable, naming ``what``, if there is no response. The outcome is then unknown.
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
    batch: bytes,
    key: bytes | None,
    idempotency_key: str,
) -> dict[str, Any]:
    """Publish a one-record batch through its partition's leader. Return the receipt or error.

    The record's keys select the partition. A receipt means that the topic's durability level was
    reached. Raises Unavailable if the outcome is unknown; a retry is safe.
    """
    target = f"/v1/topics/{quote(topic, safe='')}/messages"
    known = engine.topic_get(topic)
    if known is not None:
        # Binary batches are not partitioned by key, so choose the partition here.
        name = idempotency_key.encode() if key is None else key
        partitioner = "xxh3" if key is None else str(known["config"]["partitioner"])
        target += f"?partition={partition_of(name, len(known['partitions']), partitioner)}"
    response = await request_leader(
        connection, Request("POST", target, _BATCH, batch), f"topic {topic}"
    )
    body: dict[str, Any] = orjson.loads(response.body)
    results: list[dict[str, Any]] = body.get("results", [body])
    return results[0]
