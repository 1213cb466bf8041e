"""List the subscriptions that a caller may see, without blocking the event loop."""

from collections.abc import Iterable, Iterator

from sprawl.broker.pacing import paced
from sprawl.broker.topics.subscribers import subscribers_of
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
        subscribers = await subscribers_of(delivery, topic)
        candidates: Iterator[SubscriptionInfo] = (
            one for one in subscribers if one.name > token and one.name.startswith(prefix)
        )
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


def named_subscriptions(
    delivery: Subscriptions, principal: Principal | None, names: Iterable[str]
) -> list[SubscriptionInfo]:
    """Return those of ``names`` that exist and that the caller may see, in name order."""
    return [
        one
        for name in sorted(set(names))
        for one in delivery.page(name, 1, "")[0]
        if one.name == name and rights.may_describe_subscription(principal, name, one.config.topics)
    ]
