"""The subscriptions from which a queue's messages come."""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from sprawl.celery._bindings import Binding
from sprawl.client import Client
from sprawl.client.subscriptions import SubscriptionDetails, SubscriptionOptions
from sprawl.errors import Conflict, NotFound

# Ends a task that keeps killing its worker. A retry is a new message, which Celery counts itself.
DEFAULT_MAX_ATTEMPTS: Final = 20
_INHERITED_SETTINGS: Final = (
    "durability",
    "discard",
    "ttl_s",
    "dedup_window_s",
    "max_message_bytes",
)


@dataclass(slots=True)
class Source:
    """A subscription and the settings with which to create it.

    Attributes:
        name: Subscription name.
        topics: Its topics.
        options: Its other settings.
        retention: The retention settings of each topic that it needs.
        bindings: For a temporary queue, the bindings of which a message must match one.
        priority: Its priority step. Consumers prefer lower numbers.
        templates: For each topic of a priority step, the topic whose settings it starts with.
        is_paused: Whether it is a priority step of a paused queue.
        is_reply_queue: Whether it may hold results of the rpc backend.
        is_deleted: Whether its queue or last binding was deleted, so that pulls must stop.
    """

    name: str
    topics: list[str]
    options: SubscriptionOptions
    retention: dict[str, dict[str, int]]
    bindings: frozenset[Binding] = frozenset()
    priority: int = 0
    templates: dict[str, str] = field(default_factory=dict)
    is_paused: bool = False
    is_reply_queue: bool = False
    is_deleted: bool = False

    @property
    def is_temporary(self) -> bool:
        return bool(self.bindings)

    async def ensure(self, client: Client) -> SubscriptionDetails:
        """Describe the subscription, creating it if necessary. An operator's edits are kept."""
        subscriptions = client.subscriptions()
        try:
            return await subscriptions.get(self.name)
        except NotFound:
            pass
        for topic, retention in self.retention.items():
            await ensure_topic(client, topic, retention, self.templates.get(topic))
        if not self.is_temporary:
            subscriptions = subscriptions.preferring_history()
        try:
            return await subscriptions.put(self.name, topics=self.topics, **self.options)
        except Conflict:  # Another process has just created it.
            return await subscriptions.get(self.name)

    def accepts(self, routing_key: str) -> bool:
        """Apply the topic patterns, which the subscription's header filter only approximates."""
        return not self.bindings or any(binding.matches(routing_key) for binding in self.bindings)


async def ensure_topic(
    client: Client, topic: str, retention: dict[str, int], template: str | None = None
) -> None:
    """Create a topic, or configure one that a publish has created with the default settings."""
    partitions_count = 1
    with suppress(NotFound):
        current = await client.topics().get(topic)
        if current.config["retention"].get("acknowledged") or "acknowledged" not in retention:
            return
        partitions_count = len(current.partitions)
    settings: dict[str, Any] = {}
    if template:
        with suppress(NotFound):
            details = await client.topics().get(template)
            settings = {name: details.config[name] for name in _INHERITED_SETTINGS}
            settings["partitions"] = max(len(details.partitions), partitions_count)
    unlimited = {"age_s": 0, "bytes": 0, "count": 0}  # Overrides the node's default retention.
    await client.put(f"/v1/topics/{topic}", settings | {"retention": unlimited | retention})
