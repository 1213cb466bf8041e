"""Find the topics that have a partition in given slots."""

import asyncio
from collections.abc import Collection

from sprawl._native import slot_of
from sprawl.broker.engine import Engine
from sprawl.limits import TOPICS_PAGE_DEFAULT


async def topics_in_slots(engine: Engine, slots: Collection[int]) -> list[str]:
    """Return the sorted topic names, yielding to the event loop after each page."""
    names: list[str] = []
    after = None
    while slots:
        topics, after = engine.topics_page("", after, TOPICS_PAGE_DEFAULT)
        names += [
            topic["name"]
            for topic in topics
            if any(slot_of(topic["name"], at) in slots for at in range(topic["partitions"]))
        ]
        if after is None:
            break
        await asyncio.sleep(0)
    return sorted(names)
