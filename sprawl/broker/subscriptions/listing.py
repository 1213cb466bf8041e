"""List the subscriptions that a caller may see, without blocking the event loop."""

from collections.abc import Iterator
from operator import attrgetter

from sprawl.broker.pacing import paced
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.limits import SUBSCRIPTIONS_PAGE_MAX
from sprawl.security import rights
from sprawl.security.principal import Principal


async def subscriptions_page(
    delivery: Subscriptions,
    principal: Principal | None,
    *,
    prefix: str,
    topic: str | None,
    limit: int,
    token: str,
) -> tuple[list[SubscriptionInfo], str | None]:
    """Return up to ``limit`` subscriptions after ``token`` in name order, and the next token."""
    if topic:
        matching = [
            one
            async for one in paced(_with_topic(delivery, topic))
            if one.name > token and one.name.startswith(prefix)
        ]
        candidates = iter(sorted(matching, key=attrgetter("name")))
    else:
        candidates = _with_prefix(delivery, prefix, token, limit + 1)
    found: list[SubscriptionInfo] = []
    async for one in paced(candidates):
        if rights.may_describe_subscription(principal, one.name, one.config.topics):
            if len(found) == limit:
                return found, found[-1].name
            found.append(one)
    return found, None


def _with_prefix(
    delivery: Subscriptions, prefix: str, token: str | None, count: int
) -> Iterator[SubscriptionInfo]:
    while token is not None:
        page, token = delivery.page(prefix, count, token)
        count = SUBSCRIPTIONS_PAGE_MAX
        yield from page


def _with_topic(delivery: Subscriptions, topic: str) -> Iterator[SubscriptionInfo]:
    table, registry = delivery.table, delivery.registry
    (owned,), (committed,) = (one.ids_by_topic.matches([topic]) for one in (table, registry))
    for number in {*owned, *committed}:
        if (live := table.find(number)) is not None and table.by_name.get(live.name) is live:
            yield SubscriptionInfo(live.name, live.config, live.slot)
        elif (listed := registry.get(number)) is not None and listed.slot not in table.slots:
            yield listed
