"""Store the bindings of queues to exchanges in a compacted topic, which publishers cache."""

import math
import time
from typing import Final

import msgspec

from sprawl.client import Client
from sprawl.client._logging import get_logger
from sprawl.errors import InvalidRequest, NotFound
from sprawl.util.decoding import prepared

_CACHE_S: Final = 1.0

_log: Final = get_logger("sprawl.celery")


class Binding(msgspec.Struct, frozen=True):
    """A route from an exchange to a queue. An empty ``queue`` stands for all temporary queues."""

    exchange: str
    exchange_type: str
    routing_key: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        """Return whether a message with this routing key goes to the queue."""
        if self.exchange_type == "topic":
            return _matches_pattern(self.routing_key, routing_key)
        return self.exchange_type == "fanout" or routing_key == self.routing_key


def default_binding(queue: str) -> Binding:
    """Return a queue's binding to the default exchange."""
    return Binding("", "direct", queue, queue)


def _matches_pattern(pattern: str, routing_key: str) -> bool:
    """Match as AMQP does: ``*`` is one word, and ``#`` is any number of words."""
    words = routing_key.split(".")
    positions = {0}
    for part in pattern.split("."):
        if part == "#" and positions:
            positions = set(range(min(positions), len(words) + 1))
        else:
            positions = {at + 1 for at in positions if at < len(words) and part in {"*", words[at]}}
    return len(words) in positions


class BindingTable:
    """One connection's copy of a topic of bindings. Each record's key is a binding, as JSON."""

    def __init__(self, client: Client, topic: str, *, is_append_only: bool = False) -> None:
        self._client = client
        self._topic = topic
        self._is_append_only = is_append_only
        self._bindings: frozenset[Binding] = frozenset()
        self._position = "earliest"
        self._refreshed_s = -math.inf

    @property
    def cached(self) -> frozenset[Binding] | None:
        """The bindings as of at most a second ago, or None. Any thread may read this."""
        return self._bindings if time.monotonic() - self._refreshed_s < _CACHE_S else None

    async def get(self) -> frozenset[Binding]:
        """Return the bindings as of at most a second ago."""
        return await self.refresh() if (cached := self.cached) is None else cached

    async def refresh(self) -> frozenset[Binding]:
        """Return the current bindings."""
        try:
            await self._read_changes()
        except (NotFound, InvalidRequest) as error:
            if error.code not in {"topic_not_found", "invalid_cursor"}:
                raise
            had_position = self._position != "earliest"
            self._bindings, self._position = frozenset(), "earliest"
            if had_position:  # The topic may have been recreated.
                return await self.refresh()
        self._refreshed_s = time.monotonic()
        return self._bindings

    async def create_topic(self) -> None:
        """Create the compacted topic, unless it exists."""
        await self._client.topics().put(self._topic, cleanup_policy="compact")

    async def add(self, binding: Binding) -> None:
        """Store a binding, unless it exists."""
        if binding in await self.get():
            return
        if not self._bindings:
            await self.create_topic()
        await self.append(binding)

    async def append(self, binding: Binding) -> None:
        """Store a binding in an existing topic. This needs only the right to publish."""
        key = msgspec.json.encode(binding)
        await self._client.publish(self._topic, b"", key=key, use_reserve=True)
        self._bindings |= {binding}

    async def remove(self, **fields: str) -> None:
        """Delete the bindings that have all of these field values."""
        for binding in await self.refresh():
            if all(getattr(binding, name) == value for name, value in fields.items()):
                key = msgspec.json.encode(binding)
                await self._client.publish(self._topic, key=key, tombstone=True, use_reserve=True)
                self._bindings -= {binding}

    async def _read_changes(self) -> None:
        reader = self._client.read(
            self._topic, from_=self._position, partition=0, follow=False, on_gap="skip"
        )
        bindings = set(self._bindings)
        async for record in reader:
            try:
                binding = msgspec.json.decode(record.key or b"", type=prepared(Binding))
            except msgspec.DecodeError:
                _log.warning("Ignoring message %s of %s: not a binding", record.id, self._topic)
                continue
            # After compaction, a tombstone may be the only record of its key.
            if record.is_tombstone and not self._is_append_only:
                bindings.discard(binding)
            else:
                bindings.add(binding)
        self._bindings, self._position = frozenset(bindings), f"cursor:{reader.cursor}"
