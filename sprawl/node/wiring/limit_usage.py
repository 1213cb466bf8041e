"""Register the limits whose usage appears in metrics and in ``sprawlctl doctor``."""

from functools import partial
from typing import TYPE_CHECKING, Final

from sprawl._native import Engine
from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.schedules.quotas import largest_author
from sprawl.metrics.limit_usage import Usage
from sprawl.settings import Settings
from sprawl.system.descriptors import connection_budget

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener
    from sprawl.log.tier import DiskTier
    from sprawl.security.connection_limits import ConnectionCaps

_DELETE_GROUPS: Final = "Find unused consumer groups with: sprawlctl group ls, and delete them."
_USE_SUBSCRIPTION: Final = "The read ends at the limit. Use a subscription or a narrower pattern."


def register_limits(
    broker: LocalBroker,
    engine: Engine,
    disk: DiskTier | None,
    caps: ConnectionCaps,
    settings: Settings,
) -> None:
    """Register the limits of the broker's tables, of retention and of the client connections."""
    register, delivery, groups = broker.monitoring.limits.register, broker.delivery, broker.groups
    register(
        "connections_max",
        caps.usage,
        "Close connections, add nodes, or raise SPRAWL_CONNECTIONS_MAX and ulimit -n.",
        maximum=connection_budget(settings.connections_max).clients,
    )
    register(
        "connections_per_address_max",
        caps.address_usage,
        "Reuse connections in that client, or raise SPRAWL_CONNECTIONS_PER_ADDRESS_MAX.",
        maximum=settings.connections_per_address_max,
    )
    register(
        "topics_max",
        lambda: (engine.topics.known_count(), ""),
        "Delete unused topics, or raise SPRAWL_TOPICS_MAX. "
        "A deleted topic counts until its grace period ends.",
        maximum=settings.topics_max,
    )
    register(
        "partition_quota_percent",
        partial(broker.admin.topics.quotas.highest_percent, "partitions"),
        "Delete unused topics of that user, or raise its --partitions.",
        maximum=100,
    )
    register(
        "storage_quota_percent",
        partial(broker.admin.topics.quotas.highest_percent, "stored_bytes"),
        "Shorten the retention of that user's topics, or raise its --stored-bytes.",
        maximum=100,
    )
    register(
        "ttl_history_max",
        partial(_ttl_history_usage, engine),
        "Stop changing the topic's ttl_s. Give its messages a ttl_s of their own.",
    )
    register(
        "dedup_capacity_percent",
        lambda: (engine.stats()["gauges"]["dedup_capacity_used_percent"], ""),
        "Shorten the dedup_window_s of the topic with the most idempotency keys, or add nodes.",
        maximum=100,
    )
    register(
        "transaction_keys_percent",
        lambda: (broker.producers.transactions.keys.gauges()["transaction_keys_used_percent"], ""),
        "Shorten the dedup_window_s of the topics in HTTP transactions, or add nodes.",
        maximum=100,
    )
    if disk is not None:
        register(
            "retention_lag_s_max",
            lambda: (disk.maintenance.retention.lag_s, ""),
            "Too many partitions are due for retention. Use fewer, use ttl_s, or add nodes.",
        )
    register(
        "subscriptions_max",
        delivery.usage,
        "Find unused subscriptions with: sprawlctl subscription ls, and delete them.",
    )
    register(
        "subscription_delayed_max",
        partial(delivery.losses.largest_count, "delayed"),
        "Add partitions to the topic, or spread the delayed messages over more keys.",
    )
    register(
        "subscription_retries_max",
        partial(delivery.losses.largest_count, "waiting"),
        "Fix the failing handler, set max_attempts, or add partitions to the topic.",
    )
    register(
        "push_subscriptions_max",
        lambda: (broker.consumers.push.gauges()["push_endpoints"], ""),
        "Delete unused webhooks, or add nodes.",
    )
    register(
        "job_batches_bytes_max",
        lambda: (broker.slot_state.job_batches.table.open_bytes("")[0], ""),
        "Resume or cancel the held job batches, or add nodes.",
    )
    schedules = broker.slot_state.schedules
    register("schedules_max", schedules.usage, "Delete unused schedules, or add nodes.")
    register(
        "schedules_per_credential_max",
        partial(largest_author, schedules, broker.authenticator),
        "Delete unused schedules, or use delayed messages for one-time work.",
    )
    register(
        "mirror_records_max",
        broker.slot_state.mirrors.usage,
        "Run sprawlctl mirror forget for the promoted topics that their source no longer has.",
    )
    register("groups_max", groups.groups_usage, _DELETE_GROUPS)
    register("group_offsets_max", groups.offsets.usage, _DELETE_GROUPS)
    register(
        "group_commit_metadata_bytes_max",
        groups.offsets.metadata_usage,
        "Commit offsets with less metadata, or delete unused consumer groups.",
    )
    register(
        "reply_store_bytes_max",
        broker.consumers.replies.usage,
        "Requesters time out before their replies arrive. Add workers, or raise timeout_s.",
    )


def register_read_limits(broker: LocalBroker, listener: Listener) -> None:
    """Register the limits of the pattern reads that are open on the HTTP port."""
    for dimension, name in enumerate(("read_topics_max", "read_partitions_max")):
        broker.monitoring.limits.register(
            name, partial(_widest_read, listener, dimension), _USE_SUBSCRIPTION
        )


def _ttl_history_usage(engine: Engine) -> Usage:
    longest = engine.topics.longest_ttl_history()
    return (0, "") if longest is None else (longest[0], f"topic {longest[1]}")


def _widest_read(listener: Listener, dimension: int) -> Usage:
    """Return the largest value at index ``dimension`` of the pattern reads' ``live_size``."""
    sizes = (
        (reader.live_size()[dimension], f"pattern {pattern}")
        for pattern, reader in listener.pattern_readers().items()
    )
    return max(sizes, default=(0, ""))
