"""The subscriptions from which a queue's messages come."""

from dataclasses import dataclass

from sprawl.celery._bindings import Binding
from sprawl.client import Client
from sprawl.client.subscriptions import SubscriptionDetails, SubscriptionOptions
from sprawl.errors import Conflict, NotFound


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
        is_reply_queue: Whether it may hold results of the rpc backend.
        is_deleted: Whether its queue or last binding was deleted, so that pulls must stop.
    """

    name: str
    topics: list[str]
    options: SubscriptionOptions
    retention: dict[str, dict[str, int]]
    bindings: frozenset[Binding] = frozenset()
    priority: int = 0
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
            await ensure_topic(client, topic, retention)
        try:
            return await subscriptions.put(self.name, topics=self.topics, **self.options)
        except Conflict:  # Another process has just created it.
            return await subscriptions.get(self.name)

    def accepts(self, routing_key: str) -> bool:
        """Apply the topic patterns, which the subscription's header filter only approximates."""
        return not self.bindings or any(binding.matches(routing_key) for binding in self.bindings)


async def ensure_topic(client: Client, topic: str, retention: dict[str, int]) -> None:
    """Create a topic, or configure one that a publish has created with the default settings."""
    try:
        current = (await client.topics().get(topic)).config["retention"]
        if current.get("acknowledged") or "acknowledged" not in retention:
            return
    except NotFound:
        pass
    unlimited = {"age_s": 0, "bytes": 0, "count": 0}  # Overrides the node's default retention.
    await client.put(f"/v1/topics/{topic}", {"retention": unlimited | retention})
