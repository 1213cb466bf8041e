"""Map a durable queue to one subscription, with its topics, for each priority step in use.

A publisher creates a step on first use, and lists it in a compacted topic that consumers poll. That
is not the topic of the bindings, which an application that only enqueues must not change.

Workers of version 0.4.0 consume only step 0. Publishers therefore use other steps only if the queue
has a marker among its bindings, which a later consumer adds.
"""

import logging
from contextlib import suppress
from typing import Final

from sprawl.celery._bindings import Binding, BindingTable, default_binding
from sprawl.celery._names import qualify
from sprawl.celery._priorities import PRIORITIES
from sprawl.celery._source import Source
from sprawl.client import Client
from sprawl.client.subscriptions import SubscriptionDetails, SubscriptionOptions
from sprawl.errors import NotAllowed, StorageFull
from sprawl.limits import SUBSCRIPTION_IN_FLIGHT_MAX

# Celery counts retries itself.
OPTIONS: Final[SubscriptionOptions] = {
    "order": "none",
    "max_attempts": 0,
    "max_in_flight": SUBSCRIPTION_IN_FLIGHT_MAX,
}
_RETENTION: Final[dict[str, int]] = {"acknowledged": True}
_DEAD_LETTER_RETENTION: Final = {"age_s": 14 * 86_400}

_log: Final = logging.getLogger("sprawl.celery")


class DurableQueues:
    """The durable queues of a namespace, as one connection sees them."""

    def __init__(self, client: Client, namespace: str, bindings: BindingTable) -> None:
        self._client = client
        self._namespace = namespace
        self._bindings = bindings
        self._steps = BindingTable(client, f"{namespace}.priority.steps")
        self._may_read_steps = True
        self._sources: dict[tuple[str, int], Source] = {}
        self.resolved_steps: Final[dict[tuple[str, int], int]] = {}
        """The results of ``resolve_step`` that will not change."""

    def topic(self, queue: str, step: int, *, is_delayed: bool) -> str:
        """Return a topic. A pending message keeps all later ones, so delays have their own."""
        kind = "delayed" if is_delayed else "queue"
        return qualify(self._namespace, f"priority.{step}.{kind}" if step else kind, queue)

    async def declare(self, queue: str) -> list[SubscriptionDetails]:
        """Create a queue unless it exists, and describe its subscriptions."""
        first, *others = await self.sources(queue)
        details = [await first.ensure(self._client)]
        for source in others:
            with suppress(NotAllowed):  # A consumer has yet to create it.
                details.append(await source.ensure(self._client))
        if default_binding(queue) not in (bindings := await self._bindings.get()):
            # A queue without the marker suggests that the application has older workers.
            if all(_marker(binding.queue) in bindings for binding in bindings if binding.queue):
                await self.enable_priorities(queue)
            await self._bindings.add(default_binding(queue))
        return details

    async def enable_priorities(self, queue: str) -> None:
        """Let publishers use all priority steps of a queue."""
        if _marker(queue) not in await self._bindings.get():
            with suppress(NotAllowed, StorageFull):
                await self._steps.refresh()  # Checks the right to read it.
                await self._steps.create_topic()
                await self._bindings.add(_marker(queue))

    async def sources(self, queue: str, *, refresh: bool = False) -> list[Source]:
        """Return the subscriptions of a queue, highest priority first."""
        used: frozenset[Binding] = frozenset()
        if self._may_read_steps:
            try:
                used = await (self._steps.refresh() if refresh else self._steps.get())
            except NotAllowed as error:
                if error.code != "forbidden":
                    raise
                self._may_read_steps = False
        steps = (step for step in PRIORITIES if not step or _marker(queue, step) in used)
        return [await self._source(queue, step) for step in steps]

    async def resolve_step(self, queue: str, step: int) -> int:
        """Prepare a step for publishing and return it, or 0 if no consumer would find it."""
        if _marker(queue) not in await self._bindings.get():
            return 0
        with suppress(NotAllowed):  # The publish creates the topic, and a consumer the rest.
            await (await self._source(queue, step)).ensure(self._client)
        try:
            await self._steps.append(_marker(queue, step))
        except NotAllowed as error:
            if error.code != "forbidden":
                raise
            _log.warning("Ignoring priority %d of queue %s: %s", step, queue, error)
            return self.resolved_steps.setdefault((queue, step), 0)
        return self.resolved_steps.setdefault((queue, step), step)

    async def _source(self, queue: str, step: int) -> Source:
        if source := self._sources.get((queue, step)):
            return source
        topics = [self.topic(queue, step, is_delayed=is_delayed) for is_delayed in (False, True)]
        dead = qualify(self._namespace, "dead", queue)
        options: SubscriptionOptions = {**OPTIONS, "from_": "earliest", "dead_letter": dead}
        if step:  # It starts with the limits that an operator has set for the queue.
            config = (await (await self._source(queue, 0)).ensure(self._client)).config
            options["max_attempts"] = config.max_attempts
            options["max_rate"] = config.max_rate
            options["lease_s"] = config.lease_s
        retention = dict.fromkeys(topics, _RETENTION) | {dead: _DEAD_LETTER_RETENTION}
        source = Source(topics[0], topics, options, retention, priority=step)
        return self._sources.setdefault((queue, step), source)


def _marker(queue: str, step: int = 0) -> Binding:
    return Binding("sprawl.priority", "direct", str(step), queue)
