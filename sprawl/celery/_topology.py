"""Map AMQP's queues, exchanges and bindings to topics and subscriptions.

A durable queue has its own topics (``_durable``), and publishers route to it. A temporary
(exclusive or auto-delete) queue has none, because nothing would delete them after a crash. It
consists of expiring subscriptions to the topics of its exchanges.

They are deleted when the last consumer disconnects. After a crash, they last for the queue's
``expires``: by default a minute, or a day if they may hold ``rpc://`` results.
"""

import os
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from sprawl.celery._bindings import Binding, BindingTable, default_binding
from sprawl.celery._durable import OPTIONS, DurableQueues
from sprawl.celery._names import digest, escape, qualify
from sprawl.celery._session import Session
from sprawl.celery._source import Source, ensure_topic
from sprawl.client.subscriptions import SubscriptionDetails, SubscriptionOptions
from sprawl.errors import StorageFull
from sprawl.limits import LEASE_S_MAX

_DAY_S: Final = 86_400
# The limits matter only while an exchange has no subscription, or a stalled one.
_EXCHANGE_RETENTION: Final = {"acknowledged": True, "age_s": 3_600, "bytes": 64 << 20}
# The default exchange carries the results of the rpc backend, which Celery keeps for a day.
_DEFAULT_EXCHANGE_RETENTION: Final = {"acknowledged": True, "age_s": _DAY_S}
_DEFAULT_EXPIRY_S: Final = 60.0
_KEY_HEADER: Final = "routing-key"
_PREFIX_HEADER: Final = "routing-prefix"


@dataclass(slots=True)
class _TemporaryQueue:
    expiry_s: float
    exclusive_id: str
    """Random for an exclusive queue, so that a restarted worker gets no earlier commands."""
    pid: int = field(default_factory=os.getpid)
    sources: dict[str, Source] = field(default_factory=dict)
    has_consumer: bool = False


class Topology:
    """Declares queues and routes messages for one connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._client = session.client
        self._call = session.loop.call
        self._bindings = BindingTable(session.async_client, f"{session.namespace}.bindings")
        self.durable: Final = DurableQueues(session.async_client, session.namespace, self._bindings)
        self._declared: set[str] = set()
        self._temporary: dict[str, _TemporaryQueue] = {}
        self._exchange_types: dict[str, str] = {}
        self._exchange_topics: set[str] = set()

    def declare_exchange(self, exchange: str, exchange_type: str) -> None:
        """Remember an exchange's type, which is stored with each of its bindings."""
        self._exchange_types[exchange] = exchange_type

    def exchange_type(self, exchange: str) -> str | None:
        """Return the type of an exchange, or None if it is unknown."""
        return self._exchange_types.get(exchange) or next(
            (one.exchange_type for one in self._current_bindings() if one.exchange == exchange),
            None,
        )

    def delete_exchange(self, exchange: str) -> None:
        """Delete an exchange's bindings."""
        self._exchange_types.pop(exchange, None)
        self._call(self._bindings.remove(exchange=exchange))

    def declare_durable(self, queue: str) -> list[SubscriptionDetails]:
        """Create a durable queue unless it exists, and describe it."""
        subscriptions = self._call(self.durable.declare(queue))
        self._declared.add(queue)
        return subscriptions

    def declare_temporary(self, queue: str, expiry_s: float, *, is_exclusive: bool) -> None:
        """Create a queue that is deleted after ``expiry_s`` without a consumer. 0 is the default."""
        exclusive_id = secrets.token_hex(8) if is_exclusive else ""
        state = self._temporary.setdefault(queue, _TemporaryQueue(expiry_s, exclusive_id))
        if not is_exclusive:
            self._subscribe(state, default_binding(queue))

    def is_temporary(self, queue: str) -> bool:
        """Return whether a queue is a temporary queue of this connection."""
        return queue in self._temporary

    def register_consumer(self, queue: str) -> None:
        """Create the list of priority steps, or make a temporary queue end with the consumer."""
        if state := self._temporary.get(queue):
            state.has_consumer = True
            self.delete_at_exit(queue)
        else:
            self._call(self.durable.create_step_list())

    def delete_at_exit(self, queue: str) -> None:
        """Delete a temporary queue when the process exits, unless another process consumes it."""
        if state := self._temporary.get(queue):
            self._session.subscriptions.delete_at_exit(state.sources)

    def has_queue(self, queue: str) -> bool:
        """Return whether a queue is durable, or a temporary queue of this connection."""
        return queue in self._temporary or default_binding(queue) in self._current_bindings()

    def bind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Route an exchange's matching messages to a queue."""
        binding = Binding(exchange, self.exchange_type(exchange) or "direct", routing_key, queue)
        if state := self._temporary.get(queue):
            self._subscribe(state, binding)
            # Publishers need this only if the exchange also has a durable queue.
            with suppress(StorageFull):
                self._call(self._bindings.add(Binding(exchange, binding.exchange_type, "", "")))
        else:
            self._call(self._bindings.add(binding))

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Reverse ``bind``."""
        if (state := self._temporary.get(queue)) is None:
            self._call(
                self._bindings.remove(queue=queue, exchange=exchange, routing_key=routing_key)
            )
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
            return self._call(self.durable.sync_sources(queue, refresh=True))
        # An exclusive queue gets this subscription only without bindings, to save an idle pull.
        if not state.sources:
            self._subscribe(state, default_binding(queue))
        return list(state.sources.values())

    def describe(self, queue: str) -> list[SubscriptionDetails]:
        """Describe the subscriptions of a queue."""
        client = self._session.async_client
        return [self._call(source.ensure(client)) for source in self.sources(queue)]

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
            self._call(self._bindings.remove(queue=queue))
            self._declared.discard(queue)

    def delete_exclusive_queues(self) -> None:
        """Delete the exclusive queues, except those inherited from a parent process."""
        for queue, state in list(self._temporary.items()):
            if state.exclusive_id and state.pid == os.getpid():
                self.delete_queue(queue)

    def delete_consumed_queues(self) -> None:
        """Delete the auto-delete queues whose last consumer was on this connection."""
        for state in self._temporary.values():
            if state.has_consumer and state.pid == os.getpid():
                self._call(self._session.subscriptions.delete(list(state.sources), if_unused=True))

    def cached_route(self, exchange: str, routing_key: str) -> set[str] | None:
        """Return the result of ``route`` if it is known without a request."""
        if not exchange and routing_key in self._declared:
            return {routing_key}
        queues = _match(self._bindings.cached or frozenset(), exchange, routing_key)
        return queues if queues and all(queues) else None

    async def route(self, exchange: str, routing_key: str, *, is_transient: bool) -> set[str]:
        """Return the durable queues for a message, and "" if a temporary queue may want it."""
        queues = _match(await self._bindings.get(), exchange, routing_key)
        if not any(queues) and not is_transient:
            queues = _match(await self._bindings.refresh(), exchange, routing_key)
        queues = queues or {""}
        if "" in queues and (topic := self.exchange_topic(exchange)) not in self._exchange_topics:
            await ensure_topic(self._session.async_client, topic, _retention(exchange))
            self._exchange_topics.add(topic)
        return queues

    def exchange_topic(self, exchange: str) -> str:
        """Return the topic from which an exchange's temporary queues get their messages."""
        return self._name("exchange", exchange)

    def _name(self, kind: str, name: str) -> str:
        return qualify(self._session.namespace, kind, name)

    def _current_bindings(self) -> frozenset[Binding]:
        return self._call(self._bindings.refresh())

    def _subscribe(self, state: _TemporaryQueue, binding: Binding) -> None:
        topic, headers = self.exchange_topic(binding.exchange), _header_filter(binding)
        suffix = digest(state.exclusive_id, binding.exchange, *headers.values())
        name = f"{self._name('temporary', binding.queue)}.{suffix}"
        # The rpc backend has no consumer until the application asks for a result.
        may_hold_results = not binding.exchange and not state.exclusive_id
        options: SubscriptionOptions = {
            **OPTIONS,
            "from_": "earliest" if state.exclusive_id and not binding.exchange else "latest",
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
        source.is_reply_queue = may_hold_results
        self._session.subscriptions.declare(source)

    def _unsubscribe(self, source: Source) -> None:
        """Try to delete a temporary subscription, which otherwise expires."""
        source.is_deleted = True
        self._call(self._session.subscriptions.delete([source.name]))


def count_waiting(subscriptions: list[SubscriptionDetails]) -> int:
    """Count the messages that no consumer holds, including delayed ones."""
    return sum(max(details.backlog - details.in_flight, 0) for details in subscriptions)


def routing_headers(routing_key: str) -> dict[str, str]:
    """Return the headers by which temporary queues filter a message."""
    return {_KEY_HEADER: escape(routing_key), _PREFIX_HEADER: _prefix(routing_key)}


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
