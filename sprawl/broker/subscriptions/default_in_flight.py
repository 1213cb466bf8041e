"""Choose ``max_in_flight`` for a request that omits it."""

from dataclasses import replace

from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.limits import SUBSCRIPTION_LEASES_DEFAULT


def with_default_in_flight(
    config: SubscriptionConfig, existing: SubscriptionConfig | None
) -> SubscriptionConfig:
    """Raise the default of ``config`` where the limit only caps the number of workers.

    With another ``on_full``, it is the queue length or detects stalled consumers. A request that
    must match an ``existing`` subscription also matches the default of earlier releases.
    """
    has_earlier_default = existing is not None and existing.max_in_flight == config.max_in_flight
    if has_earlier_default or config.on_full != "block":
        return config
    return replace(config, max_in_flight=SUBSCRIPTION_LEASES_DEFAULT)
