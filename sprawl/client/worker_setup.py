"""Create or update a consumer's subscription from the settings that the application gave.

The stored settings take precedence, so that an operator's edit does not stop the next deployment.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from sprawl.client._logging import get_logger
from sprawl.client.subscriptions import (
    SubscriptionConfig,
    SubscriptionOptions,
    Subscriptions,
    normalize_options,
)
from sprawl.errors import Conflict, NotFound
from sprawl.util.text import canonical_position

_log: Final = get_logger("sprawl.client.worker")


async def ensure_subscription(
    admin: Subscriptions,
    name: str,
    topics: Sequence[str] | None,
    options: SubscriptionOptions,
    *,
    update: bool,
) -> SubscriptionConfig:
    """Return a subscription's settings, after creating it if ``topics`` are given.

    Raises:
        NotFound: It does not exist, and there are no ``topics``.
        Conflict: It reads none of ``topics``, and ``update`` is not set.
    """
    try:
        config = (await admin.get(name)).config
    except NotFound:
        if topics is None:
            raise
        options = {"from_": "earliest", **options}
        try:
            return (await admin.preferring_history().put(name, topics=topics, **options)).config
        except Conflict as error:
            if error.code != "subscription_conflict":
                raise
        config = (await admin.get(name)).config  # Another worker has just created it.
    differences = _find_differences(config, topics, options)
    if not update:
        _require_shared_topic(name, config, topics)
        _warn_of_differences(name, differences)
    elif differences.keys() - {"from_"}:
        _log.warning(
            "Subscription %s: overwriting its settings because of update=True: %s",
            name,
            "; ".join(text for field, text in differences.items() if field != "from_"),
        )
        return (await admin.edit(name, topics=topics, **options)).config
    return config


async def declare_subscription(
    admin: Subscriptions, name: str, topics: Sequence[str], options: SubscriptionOptions
) -> SubscriptionConfig:
    """Create a subscription for ``Client.subscription``, or return its stored settings.

    Raises:
        Conflict: It has another ack mode, for which the application's code is not written, or
            reads none of ``topics``.
    """
    try:
        return (await admin.put(name, topics=topics, **options)).config
    except Conflict as error:
        if error.code != "subscription_conflict":
            raise
        config = (await admin.get(name)).config
        if config.ack != options.get("ack", "explicit"):
            raise
    _require_shared_topic(name, config, topics)
    _warn_of_differences(name, _find_differences(config, topics, options))
    return config


def _require_shared_topic(
    name: str, config: SubscriptionConfig, topics: Sequence[str] | None
) -> None:
    """Keep a consumer from acknowledging the jobs of another application that uses the same name."""
    if topics is not None and set(topics).isdisjoint(config.topics):
        raise Conflict(
            f"subscription {name} reads {', '.join(config.topics)}, not {', '.join(topics)}; "
            "choose another name, or edit the subscription",
            code="subscription_conflict",
        )


def _warn_of_differences(name: str, differences: dict[str, str]) -> None:
    if differences:
        _log.warning(
            "Subscription %s: using its stored settings, which differ from the given ones: %s. "
            "To change them, edit the subscription or pass update=True to worker()",
            name,
            "; ".join(differences.values()),
        )


def _find_differences(
    config: SubscriptionConfig, topics: Sequence[str] | None, options: SubscriptionOptions
) -> dict[str, str]:
    """Describe each given setting that ``config`` does not have. Omitted ones may have any value."""
    actual = msgspec.structs.asdict(config) | {
        "topics": sorted(config.topics),
        "headers": config.filter.get("headers", {}),
    }
    wanted = normalize_options(options)
    if isinstance(start := wanted.get("from_"), str):
        wanted["from_"] = canonical_position(start)
    if topics is not None:
        wanted["topics"] = sorted(set(topics))
    return {
        # A webhook's settings can contain credentials.
        name: "push differs" if name == "push" else f"{name} is {actual[name]!r}, not {value!r}"
        for name, value in wanted.items()
        if actual[name] != value
    }
