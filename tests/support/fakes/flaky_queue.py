"""The fake server's subscription ``q``, whose leases expire when the test requests it.

Its messages are numbered payloads on the topic ``jobs``. ``script`` lists the faults for upcoming
requests by verb, in the same form as ``FlakyServer.script``.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

CONFIG = {
    "topics": ["jobs"], "from": "latest", "ack": "explicit", "lease_s": 30, "max_in_flight": 1000,
    "retry": [1], "max_attempts": 10, "dead_letter": "q.dead", "order": "key", "filter": {"headers": {}},
}  # fmt: skip
STATES = {
    "waiting": 0, "delayed": 0, "blocked": 0, "leased": 0, "dead_lettered": 0, "retrying": 0,
    "exact": True,
}  # fmt: skip


class FlakyQueue:
    """A fake queue. ``settlements`` records each settle or extend request as (verb, offsets, fields)."""

    def __init__(self, topic_id: str) -> None:
        self.config: dict[str, Any] | None = None
        self.script: defaultdict[str, deque[Any]] = defaultdict(deque)
        self.settlements: list[tuple[str, list[int], dict[str, Any]]] = []
        self.done: list[int] = []
        self.pulled: list[int] = []
        self._topic_id = topic_id
        self._count = 0
        self._ready: deque[int] = deque()
        self._attempts: defaultdict[int, int] = defaultdict(int)
        self._in_flight: dict[str, int] = {}
        self._changed = asyncio.Condition()

    async def add(self, count: int) -> None:
        """Publish messages."""
        self._ready.extend(range(self._count, self._count + count))
        self._count += count
        await self._notify()

    async def end_leases(self, *, gives_again: bool) -> None:
        """Expire all leases, making their messages ready or leased to another consumer."""
        if gives_again:
            self._ready.extend(self._in_flight.values())
        self._in_flight.clear()
        await self._notify()

    async def until(self, is_so: Callable[[], bool]) -> None:
        """Wait until a request makes the condition true."""
        async with self._changed:
            await self._changed.wait_for(is_so)

    async def work(
        self, method: str, verb: str, members: dict[str, Any], is_gone: Callable[[], bool]
    ) -> dict[str, Any] | None:
        """Handle a request. Return None if the subscription does not exist."""
        if method == "PUT":
            self.config = CONFIG | members
        if self.config is None:
            return None
        if method == "DELETE":
            self.config = None
            return {}
        if verb == "pull":
            messages = await self._pull(members["max"], members["wait_s"], is_gone)
            return {"messages": messages, "topic": "jobs"}
        if verb:
            return {"results": await self._settle(verb, **members)}
        standing = {
            "paused": False,
            "backlog": 0,
            "in_flight": 0,
            "due": 0,
            "states": STATES,
            "consumers": 0,
            "lost": 0,
            "partitions": [],
        }
        return {"name": "q", "config": self.config} | standing

    async def _pull(
        self, count: int, wait_s: float, is_gone: Callable[[], bool]
    ) -> list[dict[str, Any]]:
        self.pulled.append(count)
        await self._notify()
        if wait_s:
            await self.until(lambda: bool(self._ready) or self.config is None)
        given: list[dict[str, Any]] = []
        while self._ready and len(given) < count and not is_gone():
            offset = self._ready.popleft()
            self._attempts[offset] += 1
            ack_id = f"{offset}/{self._attempts[offset]}"
            self._in_flight[ack_id] = offset
            given.append(
                {
                    "id": f"{self._topic_id}-0-{offset}", "partition": 0, "offset": offset,
                    "timestamp": "2026-01-01T00:00:00Z", "payload": f"{offset}",
                    "attempt": self._attempts[offset], "lease_until": "", "ack_id": ack_id,
                }
            )  # fmt: skip
        return given

    async def _settle(self, verb: str, ack_ids: list[str], **more: Any) -> list[str]:
        self.settlements.append((verb, [int(ack_id.partition("/")[0]) for ack_id in ack_ids], more))
        results = ["ok" if ack_id in self._in_flight else "stale" for ack_id in ack_ids]
        for ack_id in ack_ids if verb != "extend" else []:
            offset = self._in_flight.pop(ack_id, None)
            if offset is not None:
                (self._ready if verb == "nack" else self.done).append(offset)
        await self._notify()
        return results

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()
