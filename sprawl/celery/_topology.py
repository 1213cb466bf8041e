"""Map AMQP's queues, exchanges and bindings to topics and subscriptions.

A durable queue has its own topics, and publishers route to it. A temporary (exclusive or
auto-delete) queue has none, because nothing would delete them after a crash. It consists of
expiring subscriptions to the topics of its exchanges.
"""

import os
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kombu.entity import TRANSIENT_DELIVERY_MODE

from sprawl.celery import _envelope
from sprawl.celery._bindings import Binding, BindingTable
from sprawl.celery._names import digest, escape
from sprawl.celery._session import Session
from sprawl.celery._source import Source, ensure_topic
from sprawl.client.retry import Retry
from sprawl.client.subscriptions import SubscriptionDetails, SubscriptionOptions
from sprawl.errors import NotAllowed, SprawlError
from sprawl.limits import LEASE_S_MAX, SUBSCRIPTION_IN_FLIGHT_MAX

_DAY_S: Final = 86_400
_QUEUE_RETENTION: Final[dict[str, int]] = {"acknowledged": True}
_DEAD_LETTER_RETENTION: Final = {"age_s": 14 * _DAY_S}
# The limits matter only while an exchange has no subscription, or a stalled one.
_EXCHANGE_RETENTION: Final = {"acknowledged": True, "age_s": 3_600, "bytes": 64 << 20}
# The default exchange carries the results of the rpc backend, which Celery keeps for a day.
_DEFAULT_EXCHANGE_RETENTION: Final = {"acknowledged": True, "age_s": _DAY_S}
# Celery counts retries itself.
_OPTIONS: Final[SubscriptionOptions] = {
    "order": "none",
    "max_attempts": 0,
    "max_in_flight": SUBSCRIPTION_IN_FLIGHT_MAX,
}
_DEFAULT_EXPIRY_S: Final = 60.0
_DELETE_RETRY: Final = Retry(tries_max=1, timeout_s=2.0)
_KEY_HEADER: Final = "routing-key"
_PREFIX_HEADER: Final = "routing-prefix"


@dataclass(slots=True)
class _TemporaryQueue:
    expiry_s: float
    exclusive_id: str
    """Random for an exclusive queue, so that a restarted worker gets no earlier commands."""
    pid: int = field(default_factory=os.getpid)
    sources: dict[str, Source] = field(default_factory=dict)
    redeclare_at_s: float = 0.0


class Topology:
    """Declares queues and routes messages for one connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._client = session.client
        self._bindings = BindingTable(session.client, f"{session.namespace}.bindings")
        self._durable: set[str] = set()
        self._temporary: dict[str, _TemporaryQueue] = {}
        self._exchange_types: dict[str, str] = {}
        self._exchange_topics: set[str] = set()
        self._may_delete = True

    def declare_exchange(self, exchange: str, exchange_type: str) -> None:
        """Remember an exchange's type, which is stored with each of its bindings."""
        self._exchange_types[exchange] = exchange_type

    def exchange_type(self, exchange: str) -> str | None:
        """Return the type of an exchange, or None if it is unknown."""
        return self._exchange_types.get(exchange) or next(
            (one.exchange_type for one in self._bindings.refresh() if one.exchange == exchange),
            None,
        )

    def delete_exchange(self, exchange: str) -> None:
        """Delete an exchange's bindings."""
        self._exchange_types.pop(exchange, None)
        self._bindings.remove(exchange=exchange)

    def declare_durable(self, queue: str) -> list[SubscriptionDetails]:
        """Create a durable queue unless it exists, and describe it."""
        details = self._ensure(self._durable_source(queue))
        self._bindings.add(_default_binding(queue))
        self._durable.add(queue)
        return [details]

    def declare_temporary(self, queue: str, expiry_s: float, *, is_exclusive: bool) -> None:
        """Create a queue that is deleted after ``expiry_s`` without a consumer. 0 is the default."""
        exclusive_id = secrets.token_hex(8) if is_exclusive else ""
        state = self._temporary.setdefault(queue, _TemporaryQueue(expiry_s, exclusive_id))
        # The rpc backend declares its queue before every task.
        if not is_exclusive and time.monotonic() >= state.redeclare_at_s:
            self._subscribe(state, _default_binding(queue))
            state.redeclare_at_s = time.monotonic() + 1

    def has_queue(self, queue: str) -> bool:
        """Return whether a queue is durable, or a temporary queue of this connection."""
        return queue in self._temporary or _default_binding(queue) in self._bindings.refresh()

    def bind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Route an exchange's matching messages to a queue."""
        binding = Binding(exchange, self.exchange_type(exchange) or "direct", routing_key, queue)
        if state := self._temporary.get(queue):
            self._subscribe(state, binding)
            binding = Binding(exchange, binding.exchange_type, "", "")
        self._bindings.add(binding)

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Reverse ``bind``."""
        if (state := self._temporary.get(queue)) is None:
            self._bindings.remove(queue=queue, exchange=exchange, routing_key=routing_key)
            return
        binding = Binding(exchange, self.exchange_type(exchange) or "direct", routing_key, queue)
        for source in list(state.sources.values()):
            if source.bindings == {binding}:
                self._unsubscribe(state.sources.pop(source.name))
            else:
                source.bindings -= {binding}

    def sources(self, queue: str) -> list[Source]:
        """Return the subscriptions that a consumer of the queue pulls from."""
        if (state := self._temporary.get(queue)) is None:
            return [self._durable_source(queue)]
        # An exclusive queue gets this subscription only without bindings, to save an idle pull.
        if not state.sources:
            self._subscribe(state, _default_binding(queue))
        return list(state.sources.values())

    def describe(self, queue: str) -> list[SubscriptionDetails]:
        """Describe the subscriptions of a queue."""
        return [self._ensure(source) for source in self.sources(queue)]

    def purge(self, queue: str) -> int:
        """Discard a queue's messages, and return how many were not with a consumer."""
        subscriptions = self.describe(queue) if self.has_queue(queue) else []
        for details in subscriptions:
            self._client.subscriptions().seek(details.name, "latest")
        return count_waiting(subscriptions)

    def delete_queue(self, queue: str) -> None:
        """Delete a queue. A durable one keeps its empty topics, which publishers may still use."""
        if state := self._temporary.pop(queue, None):
            for source in state.sources.values():
                self._unsubscribe(source)
        else:
            self.purge(queue)
            self._bindings.remove(queue=queue)
            self._durable.discard(queue)

    def delete_exclusive_queues(self) -> None:
        """Delete the exclusive queues, except those inherited from a parent process."""
        for queue, state in list(self._temporary.items()):
            if state.exclusive_id and state.pid == os.getpid():
                self.delete_queue(queue)

    def publish(self, envelope: _envelope.Envelope, exchange: str, routing_key: str) -> None:
        """Store a message for every queue that it is routed to."""
        data = _envelope.encode(envelope, exchange, routing_key)
        is_transient = envelope["properties"].get("delivery_mode") == TRANSIENT_DELIVERY_MODE
        ttl_s = _envelope.ttl_s(envelope)
        for queue in self._route(exchange, routing_key, is_transient):
            at = headers = None
            if queue:
                # A pending message keeps all later ones in its topic, so delays have their own.
                at = _envelope.due_time(envelope)
                topic = self._name("queue" if at is None else "delayed", queue)
            else:
                topic = self._ensure_exchange_topic(exchange)
                headers = {_KEY_HEADER: escape(routing_key), _PREFIX_HEADER: _prefix(routing_key)}
            self._client.publish(
                topic, data, content_type="application/json", headers=headers, ttl_s=ttl_s, at=at
            )

    def _route(self, exchange: str, routing_key: str, is_transient: bool) -> set[str]:
        """Return the durable queues for a message, and "" if a temporary queue may want it."""
        if not exchange and routing_key in self._durable:
            return {routing_key}
        queues = _match(self._bindings.cached(), exchange, routing_key)
        if not any(queues) and not is_transient:
            queues = _match(self._bindings.refresh(), exchange, routing_key)
        return queues or {""}

    def _name(self, kind: str, name: str) -> str:
        return f"{self._session.namespace}.{kind}.{escape(name)}"

    def _ensure(self, source: Source) -> SubscriptionDetails:
        return self._session.loop.call(source.ensure(self._session.async_client))

    def _ensure_exchange_topic(self, exchange: str) -> str:
        topic, session = self._name("exchange", exchange), self._session
        if topic not in self._exchange_topics:
            session.loop.call(ensure_topic(session.async_client, topic, _retention(exchange)))
            self._exchange_topics.add(topic)
        return topic

    def _durable_source(self, queue: str) -> Source:
        ready, delayed, dead = (self._name(kind, queue) for kind in ("queue", "delayed", "dead"))
        return Source(
            ready,
            [ready, delayed],
            {**_OPTIONS, "from_": "earliest", "dead_letter": dead},
            {ready: _QUEUE_RETENTION, delayed: _QUEUE_RETENTION, dead: _DEAD_LETTER_RETENTION},
        )

    def _subscribe(self, state: _TemporaryQueue, binding: Binding) -> None:
        topic, headers = self._name("exchange", binding.exchange), _header_filter(binding)
        suffix = digest(state.exclusive_id, binding.exchange, *headers.values())
        name = f"{self._name('temporary', binding.queue)}.{suffix}"
        # The rpc backend has no consumer until the application asks for a result.
        may_hold_results = not binding.exchange and not state.exclusive_id
        options: SubscriptionOptions = {
            **_OPTIONS,
            "from_": "latest" if binding.exchange else "earliest",
            "idle_expiry_s": state.expiry_s or (_DAY_S if may_hold_results else _DEFAULT_EXPIRY_S),
            # Pulls request their own lease. This value only keeps the node from diagnosing a stuck
            # handler when an application leaves results or events unread.
            "lease_s": LEASE_S_MAX,
            "dead_letter": self._name("dead", ""),
        }
        if headers:
            options["headers"] = headers
        source = state.sources.setdefault(
            name, Source(name, [topic], options, {topic: _retention(binding.exchange)})
        )
        source.bindings |= {binding}
        self._ensure(source)

    def _unsubscribe(self, source: Source) -> None:
        """Try to delete a temporary subscription, which otherwise expires."""
        source.is_deleted = True
        if not self._may_delete:
            return
        subscriptions = self._session.async_client.subscriptions().with_retry(_DELETE_RETRY)
        with suppress(SprawlError):
            try:
                self._session.loop.call(subscriptions.delete(source.name))
            except NotAllowed:
                self._may_delete = False


def count_waiting(subscriptions: list[SubscriptionDetails]) -> int:
    """Count the messages that no consumer holds, including delayed ones."""
    return sum(max(details.backlog - details.in_flight, 0) for details in subscriptions)


def _default_binding(queue: str) -> Binding:
    return Binding("", "direct", queue, queue)


def _match(bindings: frozenset[Binding], exchange: str, routing_key: str) -> set[str]:
    return {
        binding.queue
        for binding in bindings
        if binding.exchange == exchange and (not binding.queue or binding.matches(routing_key))
    }


def _retention(exchange: str) -> dict[str, int]:
    return _EXCHANGE_RETENTION if exchange else _DEFAULT_EXCHANGE_RETENTION


def _prefix(routing_key: str) -> str:
    return escape(routing_key.partition(".")[0])


def _header_filter(binding: Binding) -> dict[str, str]:
    if binding.exchange_type == "direct":
        return {_KEY_HEADER: escape(binding.routing_key)}
    if binding.exchange_type == "topic" and not binding.routing_key.startswith(("*", "#")):
        return {_PREFIX_HEADER: _prefix(binding.routing_key)}
    return {}
