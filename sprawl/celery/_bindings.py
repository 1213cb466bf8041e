"""Store the bindings of queues to exchanges in a compacted topic, which publishers cache."""

import logging
import math
import time
from typing import Final

import msgspec

from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, NotFound

_CACHE_S: Final = 1.0

_log: Final = logging.getLogger("sprawl.celery")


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
    """One connection's copy of the bindings. Each record's key is a binding, as JSON."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._bindings: frozenset[Binding] = frozenset()
        self._position = "earliest"
        self._refreshed_s = -math.inf

    def cached(self) -> frozenset[Binding]:
        """Return the bindings as of at most a second ago."""
        return self._bindings if time.monotonic() - self._refreshed_s < _CACHE_S else self.refresh()

    def refresh(self) -> frozenset[Binding]:
        """Return the current bindings."""
        try:
            self._read_changes()
        except (NotFound, InvalidRequest) as error:
            if error.code not in {"topic_not_found", "invalid_cursor"}:
                raise
            had_position = self._position != "earliest"
            self._bindings, self._position = frozenset(), "earliest"
            if had_position:  # The topic may have been recreated.
                return self.refresh()
        self._refreshed_s = time.monotonic()
        return self._bindings

    def add(self, binding: Binding) -> None:
        """Store a binding, unless it exists."""
        if binding in self.cached():
            return
        if not self._bindings:
            self._client.topics().put(self._topic, cleanup_policy="compact")
        self._client.publish(self._topic, b"", key=msgspec.json.encode(binding))
        self._bindings |= {binding}

    def remove(self, **fields: str) -> None:
        """Delete the bindings that have all of these field values."""
        for binding in self.refresh():
            if all(getattr(binding, name) == value for name, value in fields.items()):
                self._client.publish(self._topic, key=msgspec.json.encode(binding), tombstone=True)
                self._bindings -= {binding}

    def _read_changes(self) -> None:
        reader = self._client.read(
            self._topic, from_=self._position, partition=0, follow=False, on_gap="skip"
        )
        bindings = set(self._bindings)
        for record in reader:
            try:
                binding = msgspec.json.decode(record.key or b"", type=Binding)
            except msgspec.DecodeError:
                _log.warning("Ignoring message %s of %s: not a binding", record.id, self._topic)
                continue
            if record.is_tombstone:
                bindings.discard(binding)
            else:
                bindings.add(binding)
        self._bindings, self._position = frozenset(bindings), f"cursor:{reader.cursor}"
