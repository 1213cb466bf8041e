"""Compare a repeated declaration of a subscription with its stored settings.

An application declares its subscription at every start, and an operator may have tuned it since. A
setting that the declaration omits may therefore have any value, unless it decides which messages the
consumers get or how they settle them.
"""

from collections.abc import Collection
from dataclasses import fields, replace
from typing import Final

from sprawl.delivery.state.config import SubscriptionConfig

# `start` is the setting `from`, whose default already depends on the stored settings.
_ALWAYS_COMPARED: Final = frozenset({"topics", "start", "ack", "headers", "push"})


def with_tuned_settings(
    declared: SubscriptionConfig, given: Collection[str], stored: SubscriptionConfig
) -> SubscriptionConfig:
    """Return ``declared`` with the stored value of each tunable setting that is not ``given``."""
    tunable = {one.name for one in fields(stored)} - _ALWAYS_COMPARED
    return replace(declared, **{name: getattr(stored, name) for name in tunable - set(given)})
