"""Create a topic whose slot is led by another node."""

import asyncio
from typing import Final
from urllib.parse import quote

import orjson

from sprawl.broker.engine import Engine
from sprawl.broker.publish_remote import request_leader
from sprawl.client.http import Connection, Request
from sprawl.errors import Unavailable
from sprawl.limits import PUBLISH_TIMEOUT_S

_JSON: Final = (("Content-Type", "application/json"),)
_POLL_INTERVAL_S: Final = 0.01


async def create_remote_topic(engine: Engine, connection: Connection, name: str) -> None:
    """Create a topic with default settings on its leader and wait until it is replicated here.

    ``connection`` is a loopback connection. Raises Unavailable on failure or timeout.
    """
    target = f"/v1/topics/{quote(name, safe='')}"
    response = await request_leader(
        connection, Request("PUT", target, _JSON, b"{}"), f"topic {name}"
    )
    if response.status not in {200, 201}:
        detail = orjson.loads(response.body).get("detail")
        raise Unavailable(f"cannot create topic {name}: {detail}", retry_after_s=1)
    try:
        async with asyncio.timeout(PUBLISH_TIMEOUT_S):
            is_known = False
            while not is_known:
                await asyncio.sleep(_POLL_INTERVAL_S)
                is_known = engine.topic_get(name) is not None
    except TimeoutError as error:
        raise Unavailable(
            f"topic {name} has not been replicated to this node yet", retry_after_s=1
        ) from error
