"""Publish to a ``Storage`` with idempotency keys or to a compacted topic."""

import json
from typing import Any

import orjson

from tests.support.storage.local import SECOND, Storage


async def put(storage: Storage, topic: str, key: str, payload: str = "a") -> dict[str, Any]:
    """Publish with an idempotency key, wait for the sync and return the receipt or error."""
    line = orjson.dumps({"payload": payload, "idempotency_key": key})
    if storage.engine.dedup.awaits_key_lookup(topic, key, storage.now_ns):
        await storage.look_up_keys()
    answer, _ = storage.engine.publish_json(topic, line, storage.now_ns)
    mark = storage.engine.mark()
    storage.engine.end_tick(storage.now_ns)
    storage.tier.committer.wake()
    while await storage.marks.get() < mark:
        pass
    result: dict[str, Any] = {"duplicate": False, **orjson.loads(answer)}
    return result


async def publish(storage, *changes):
    """Publish (key, value) pairs as one batch, and evict it."""
    for key, value in changes:
        message = {"key": key} | ({"tombstone": True} if value is None else {"payload": value})
        storage.engine.publish_json("t", json.dumps(message).encode(), storage.now_ns)
    storage.engine.end_tick(storage.now_ns)
    storage.tier.committer.wake()
    await storage.tier.evict_memory()


async def offsets_after(storage, seconds):
    """Advance the clock, run two background passes and return the remaining offsets."""
    storage.now_ns += seconds * SECOND
    for _ in range(2):
        await storage.tier.compactor.compact(is_requested=False)
    return [offset for offset, _ in (await storage.messages("t"))["t"]]
