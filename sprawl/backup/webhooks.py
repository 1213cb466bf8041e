"""Find and pause the webhooks of a restored log."""

import orjson

from sprawl.delivery.state.records import is_config, split_key, try_decode_config
from sprawl.log.checkpoint.records import load_subscriptions, subscription_states
from sprawl.log.store.log_store import LogStore


def active_webhooks(store: LogStore) -> dict[bytes, str]:
    """Map the record key of each push subscription that is not paused to its name."""
    return {
        key: stored.name
        for key, value in load_subscriptions(store.state).items()
        if is_config(split_key(key)[1])
        and (stored := try_decode_config(value)) is not None
        and stored.config.push is not None
        and not stored.is_paused
    }


def pause_webhooks(store: LogStore) -> None:
    """Pause every push subscription, as ``sprawlctl subscription pause`` would."""
    records = load_subscriptions(store.state, active_webhooks(store))
    paused = {
        key: orjson.dumps(orjson.loads(value) | {"paused": True}) for key, value in records.items()
    }
    store.environment.grow_map_if_needed()
    store.state.put(subscription_states(paused))
