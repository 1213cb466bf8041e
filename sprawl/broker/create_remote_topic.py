"""Makes a topic whose slot another node leads.

In: its name, and a connection to this node as a client has one. Out: nothing. Invariant: on return the topic is known here.
"""

import asyncio
from typing import Final
from urllib.parse import quote

import orjson

from sprawl.broker.engine import Engine
from sprawl.broker.publish_remote import ask_leader
from sprawl.client.http import Connection, Request
from sprawl.errors import Unavailable
from sprawl.limits import PUBLISH_TIMEOUT_S

_JSON: Final = (("Content-Type", "application/json"),)
_LOOK_S: Final = 0.01


async def create_remote_topic(engine: Engine, connection: Connection, name: str) -> None:
    """Has a topic with defaults made by whoever leads its slot. Raises Unavailable when that cannot be, or is not seen in time."""
    target = f"/v1/topics/{quote(name, safe='')}"
    response = await ask_leader(connection, Request("PUT", target, _JSON, b"{}"), f"topic {name}")
    if response.status not in {200, 201}:
        detail = orjson.loads(response.body).get("detail")
        raise Unavailable(f"topic {name} is not made: {detail}", retry_after_s=1)
    try:
        async with asyncio.timeout(PUBLISH_TIMEOUT_S):
            is_known = False
            while not is_known:
                await asyncio.sleep(_LOOK_S)
                is_known = engine.topic_get(name) is not None
    except TimeoutError as error:
        raise Unavailable(f"topic {name} is not known here yet", retry_after_s=1) from error
