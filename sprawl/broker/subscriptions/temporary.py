"""Create and delete subscriptions that acknowledge on send and expire after an idle hour."""

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from sprawl.broker.engine import Engine
from sprawl.broker.subscriptions import access
from sprawl.broker.subscriptions.default_start import default_start
from sprawl.broker.subscriptions.legacy import IDLE_EXPIRY_S, LegacySubscriptionLogger
from sprawl.delivery.groups.offsets import Groups, is_group_subscription
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.state.config import SubscriptionConfig, read_config
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest, NotAllowed, NotFound
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX
from sprawl.security.acls import Operation
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal

_DEFAULTS: Final = {"ack": "auto", "max_attempts": 0, "idle_expiry_s": IDLE_EXPIRY_S}


@dataclass(frozen=True, slots=True)
class TemporarySubscriptions:
    """The subscribe and unsubscribe operations. The caller waits for durability."""

    engine: Engine
    delivery: Subscriptions
    logged: LegacySubscriptionLogger
    groups: Groups
    pushing: PushManager
    principal: Principal | None
    rules: RuleAuthenticator | None

    async def subscribe(
        self, topics: list[str], name: str | None, group: str | None
    ) -> tuple[str, tuple[str, ...]]:
        """Create a subscription or add topics to it, and return its name and all its topics.

        An existing subscription keeps its settings. If ``group`` is given, new topics start at that
        consumer group's committed offsets.
        """
        start = await default_start(self.engine, self.principal, topics)
        if name:
            self.delivery.require_local_slot(name)
        is_generated_name = not name or group is not None
        name = name or self._new_name()
        authorized_config = partial(self._authorized_config, name, topics, start, is_generated_name)
        creator = self.principal.name if self.principal else ""
        self.delivery.require_capacity(name, authorized_config(), creator)
        self.logged.subscribe(topics, name)
        while True:
            config = authorized_config()
            before = self._topics_of(name)
            added = set(config.topics) - set(before)
            committed = self.groups.committed_in(group, added) if group else ()
            offsets = await self.delivery.positions.clamp(committed)
            resolve = self.delivery.positions.resolve
            positions = await resolve(name, config, config.start, offsets) if added else None
            # Another request may have changed the subscription during the waits.
            if (authorized_config(), self._topics_of(name)) == (config, before):
                break
        self.delivery.put(
            name,
            config,
            replaces=True,
            offsets=offsets,
            positions=positions,
            creator=creator,
        )
        self.pushing.sync_subscription(name)
        return name, config.topics

    def unsubscribe(self, name: str) -> None:
        """Delete a temporary subscription. One shared by a consumer group is left to expire."""
        self.delivery.require_local_slot(name)
        access.require_manage(self.principal, self.delivery, name, Operation.DELETE)
        if name not in self.delivery:
            self.logged.unsubscribe(name)
            return
        if is_group_subscription(name):
            return
        if not self.delivery.table.get(name).config.idle_expiry_s:
            raise NotAllowed(
                f"subscription {name!r} is permanent; delete it with "
                f"DELETE /v1/subscriptions/{name}"
            )
        self.delivery.delete(name)
        # The logging state is in memory, so it is missing after a restart.
        with suppress(NotFound):
            self.logged.unsubscribe(name)

    def _authorized_config(
        self, name: str, topics: list[str], start: str, is_generated_name: bool
    ) -> SubscriptionConfig:
        """Return the subscription's settings with ``topics`` added. Raises NotAllowed."""
        merged = tuple(dict.fromkeys((*self._topics_of(name), *topics)))
        if len(merged) > max(SUBSCRIPTION_TOPICS_MAX, len(self._topics_of(name))):
            raise InvalidRequest(
                f"subscription {name!r} would have {len(merged)} topics, more than "
                f"{SUBSCRIPTION_TOPICS_MAX}; use a pattern or another subscription",
                code="invalid_member",
                location="/topics",
            )
        if name in self.delivery:
            config = replace(self.delivery.table.get(name).config, topics=merged)
        else:
            config = read_config(name, {"topics": merged, "from": start, **_DEFAULTS})
        access.require_put(
            self.principal,
            self.rules,
            self.engine,
            self.delivery,
            name,
            config,
            is_generated_name=is_generated_name,
        )
        return config

    def _topics_of(self, name: str) -> tuple[str, ...]:
        return self.delivery.table.get(name).config.topics if name in self.delivery else ()

    def _new_name(self) -> str:
        """Generate a subscription name that hashes to a slot led by this node."""
        if not self.delivery.table.slots:
            raise not_leader_error()
        return next(filter(self.delivery.serves, iter(self.logged.new_id, None)))
