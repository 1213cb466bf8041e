"""Make a mirror topic writable."""

import asyncio
import time
from typing import Final

from sprawl._native import Engine
from sprawl.broker.operations.requests.topics import DescribeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.admin import TopicAdmin
from sprawl.broker.topics.lookup import find_topic
from sprawl.errors import Conflict, Unavailable
from sprawl.system.clock import SECOND_NS

_WAIT_S: Final = 5
_POLL_S: Final = 0.05


def find_mirror(engine: Engine, name: str) -> dict[str, object]:
    """Return a topic's ``mirror`` setting. Raises NotFound or Conflict."""
    mirror = find_topic(engine, name)["config"].get("mirror")
    if not isinstance(mirror, dict):
        raise Conflict(f"topic {name} is not a mirror", code="not_mirror")
    return mirror


async def promote_topic(
    engine: Engine, topics: TopicAdmin, router: OperationRouter, name: str, now_ns: int
) -> None:
    """Promote a topic, and wait until every partition leader rejects imports.

    Raises NotFound, Conflict if the topic was not created as a mirror, and Unavailable if a leader
    has not confirmed the promotion. Repeating the call is safe.
    """
    promoted = find_mirror(engine, name) | {"promoted": True}
    changes: dict[str, object] = {"mirror": promoted}
    if engine.mirrors.get(name) is not None:
        changes["promoted_at_s"] = now_ns // SECOND_NS
    await topics.put(name, changes, "update")
    partitions = (await router.run(DescribeTopic(name))).partitions
    deadline_s = time.monotonic() + _WAIT_S
    for number in {one.leader: one.partition for one in partitions}.values():
        while (await router.run(DescribeTopic(name, number))).config.get("mirror") != promoted:
            if time.monotonic() > deadline_s:
                raise Unavailable(
                    f"topic {name} is promoted, but the leader of partition {number} has not "
                    "applied the change yet; retry the request",
                    retry_after_s=1,
                )
            await asyncio.sleep(_POLL_S)
