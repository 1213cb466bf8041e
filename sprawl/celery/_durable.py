"""Map a durable queue to one subscription, with its topics, for each priority step in use.

A publisher creates a step on first use, and lists it in a compacted topic that consumers poll. That
is not the topic of the bindings, which an application that only enqueues must not change. Such an
application can write tombstones to the list, so consumers ignore those, and also look for the topics
of existing steps when they connect.

Operators manage a queue through step 0. Consumers apply its pause and settings to the other steps.
Subscriptions cannot share a limit, so consumers move the messages of a limited queue through step 0
(``_forwarding``). A limit per key needs each key's whole backlog there, so publishers then use only it,
and the broker orders the messages by their priority header.

An idle worker reads the list of steps once a second, so it notices new steps and edits within about
two.
"""

import time
from contextlib import suppress
from typing import Final, NamedTuple

from sprawl.celery._bindings import Binding, BindingTable, default_binding
from sprawl.celery._names import qualify
from sprawl.celery._priorities import PRIORITIES
from sprawl.celery._source import DEFAULT_MAX_ATTEMPTS, Source
from sprawl.client import Client
from sprawl.client._logging import get_logger
from sprawl.client.subscriptions import SubscriptionConfig, SubscriptionDetails, SubscriptionOptions
from sprawl.errors import NotAllowed, NotFound, StorageFull

OPTIONS: Final[SubscriptionOptions] = {"order": "none", "max_attempts": 0}
_RETENTION: Final[dict[str, int]] = {"acknowledged": True}
_STEP_CACHE_S: Final = 2.0

_log: Final = get_logger("sprawl.celery")


class QueueLimits(NamedTuple):
    """A queue's ``max_rate``, and whether it has a limit per key or a key with an override."""

    rate: float = 0
    is_per_key: bool = False

    @property
    def is_any(self) -> bool:
        return bool(self.rate or self.is_per_key)


_UNLIMITED: Final = QueueLimits()


class DurableQueues:
    """The durable queues of a namespace, as one connection sees them."""

    def __init__(self, client: Client, namespace: str, bindings: BindingTable) -> None:
        self._client = client
        self._namespace = namespace
        self._bindings = bindings
        self._steps = BindingTable(client, f"{namespace}.priority.steps", is_append_only=True)
        self._may_read_steps = True
        self._may_lack_step_list = True
        self._sources: dict[tuple[str, int], Source] = {}
        self._step_topics: set[str] | None = None
        self._applied_options: dict[str, SubscriptionOptions] = {}
        self._limits: dict[str, QueueLimits] = {}
        # By queue and step: whether listing it was allowed; the step to use, and until when.
        self._is_listed: dict[tuple[str, int], bool] = {}
        self._resolved_steps: dict[tuple[str, int], tuple[int, float]] = {}

    def topic(self, queue: str, step: int, *, is_delayed: bool) -> str:
        """Return a topic. A pending message keeps all later ones, so delays have their own."""
        kind = "delayed" if is_delayed else "queue"
        return qualify(self._namespace, f"priority.{step}.{kind}" if step else kind, queue)

    def limits(self, queue: str) -> QueueLimits:
        """Return a queue's limits as of the last ``sync_sources`` or ``resolve_step``."""
        return self._limits.get(queue, _UNLIMITED)

    async def declare(self, queue: str) -> list[SubscriptionDetails]:
        """Create a queue unless it exists, and describe its subscriptions."""
        first, *others = await self.find_sources(queue)
        details = [await first.ensure(self._client)]
        for source in others:
            with suppress(NotAllowed):  # A consumer has yet to create it.
                details.append(await source.ensure(self._client))
        await self._bindings.add(default_binding(queue))
        return details

    async def create_step_list(self) -> None:
        """Create the topic that lists the steps, unless the credential leaves that to a consumer."""
        if self._may_lack_step_list:
            with suppress(StorageFull):
                with suppress(NotAllowed):
                    await self._steps.create_topic()
                self._may_lack_step_list = False

    async def sync_sources(self, queue: str, *, refresh: bool = False) -> list[Source]:
        """Apply the state of step 0 to the other steps, and return all, highest priority first."""
        if is_first := self._step_topics is None:
            topics = self._client.topics().list(f"{self._namespace}.priority.")
            try:
                self._step_topics = {topic.name async for topic in topics}
            except NotAllowed as error:
                if error.code != "forbidden":
                    raise
                self._step_topics = set()
        first, *others = await self.find_sources(queue, refresh=refresh)
        if is_first and not self._may_read_steps:
            _log.error(
                "Cannot consume tasks with a priority above 0. Let this worker read %s.priority.>",
                self._namespace,
            )
        if others:
            details = await self._describe(queue)
            for source in others:
                source.is_paused = details.paused
            for source in others:
                await self._apply_options(source, _step_options(details.config))
        return [first, *others]

    def cached_step(self, queue: str, step: int) -> int | None:
        """Return a recent result of ``resolve_step``, or None. Any thread may call this."""
        resolved, expiry_s = self._resolved_steps.get((queue, step), (None, 0.0))
        return resolved if time.monotonic() < expiry_s else None

    async def resolve_step(self, queue: str, step: int) -> int:
        """Prepare a step for publishing and return it, or 0 if it cannot be used now."""
        previous, _ = self._resolved_steps.get((queue, step), (0, 0.0))
        await self._describe(queue)
        is_allowed = not self.limits(queue).is_per_key
        is_usable = is_allowed and (previous or await self._create_step(queue, step))
        resolved = step if is_usable else 0
        self._resolved_steps[queue, step] = resolved, time.monotonic() + _STEP_CACHE_S
        return resolved

    async def _describe(self, queue: str) -> SubscriptionDetails:
        details = await self._source(queue, 0).ensure(self._client)
        config = details.config
        is_per_key = bool(
            config.max_rate_per_key or config.max_in_flight_per_key or details.key_overrides
        )
        self._limits[queue] = QueueLimits(config.max_rate, is_per_key)
        return details

    async def _create_step(self, queue: str, step: int) -> bool:
        """Create a step, or ask consumers to. Return whether it exists and they will find it."""
        try:
            if (queue, step) not in self._is_listed:
                await self.create_step_list()
                await self._steps.append(_step_entry(queue, step))
                self._is_listed[queue, step] = True
            if self._is_listed[queue, step]:
                await self._source(queue, step).ensure(self._client)
                return True
        except NotFound:
            pass  # A consumer has yet to create the list.
        except NotAllowed as error:
            if error.code != "forbidden":
                raise
            if not self._is_listed.setdefault((queue, step), False):
                _log.warning("Ignoring priority %d of queue %s: %s", step, queue, error)
        return False

    async def _apply_options(self, source: Source, options: SubscriptionOptions) -> None:
        if self._applied_options.get(source.name) == options:
            return
        source.options.update(options)
        try:
            config = (await source.ensure(self._client)).config
            if any(getattr(config, name) != value for name, value in options.items()):
                await self._client.subscriptions().edit(source.name, **options)
        except StorageFull:
            return  # Consumers must still drain the broker. The next poll tries again.
        except NotAllowed as error:
            _log.warning("Cannot apply the queue's settings to %s: %s", source.name, error)
        self._applied_options[source.name] = options

    async def find_sources(self, queue: str, *, refresh: bool = False) -> list[Source]:
        """Return the known steps of a queue, highest priority first."""
        used: frozenset[Binding] = frozenset()
        if self._may_read_steps:
            try:
                used = await (self._steps.refresh() if refresh else self._steps.get())
            except NotAllowed as error:
                if error.code != "forbidden":
                    raise
                self._may_read_steps = False
        topics = self._step_topics if self._step_topics and self._may_read_steps else ()
        return [
            self._source(queue, step)
            for step in PRIORITIES
            if not step
            or _step_entry(queue, step) in used
            or self.topic(queue, step, is_delayed=False) in topics
        ]

    def _source(self, queue: str, step: int) -> Source:
        if source := self._sources.get((queue, step)):
            return source
        topics = [self.topic(queue, step, is_delayed=is_delayed) for is_delayed in (False, True)]
        dead = qualify(self._namespace, "dead", queue)
        options: SubscriptionOptions = {
            **OPTIONS,
            "max_attempts": DEFAULT_MAX_ATTEMPTS,
            "from_": "earliest",
            "dead_letter": dead,
        }
        retention: dict[str, dict[str, int]] = dict.fromkeys(topics, _RETENTION) | {dead: {}}
        source = Source(topics[0], topics, options, retention, priority=step)
        if step:
            source.templates = dict(zip(topics, self._source(queue, 0).topics, strict=True))
        return self._sources.setdefault((queue, step), source)


def _step_options(config: SubscriptionConfig) -> SubscriptionOptions:
    return {
        "max_attempts": config.max_attempts,
        "lease_s": config.lease_s,
        "fair": config.fair,
    }


def _step_entry(queue: str, step: int) -> Binding:
    return Binding("sprawl.priority", "direct", str(step), queue)
