"""Create a topic or update its configuration.

The operation is idempotent, and unsupported settings are rejected rather than ignored. ``replicas``
has no effect: replication is per slot, and always uses the maximum allowed count if there are
enough nodes.
"""

from collections.abc import Mapping
from typing import Literal

from sprawl.broker.engine import Engine
from sprawl.broker.topic_name import check_topic_name
from sprawl.delivery.redrive_topics import reject_redrive_topic
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable

Durability = Literal["default", "memory", "disk", "quorum", "quorum-disk", "cloud"]
"""All durability levels. ``Engine.levels`` lists those that this node supports."""


def put_topic(
    engine: Engine, name: str, config: Mapping[str, object]
) -> Literal["created", "updated", "same"]:
    """Create a topic or update the settings in ``config``, leaving the others unchanged.

    Raises InvalidRequest (also for an unsupported durability level), Conflict if the partition
    count would shrink, NotAvailable for compaction, and Unavailable while the cluster is enabling
    ``quorum`` durability.
    """
    reject_redrive_topic(check_topic_name(name))
    if config.get("compaction") is True:
        raise NotAvailable(
            "topic compaction is not supported in this version", location="/compaction"
        )
    durability = config.get("durability", "default")
    offered = engine.levels
    # With several replicas `disk` means `quorum-disk`, as for a single publish.
    is_disk = durability == "disk" and len(offered) > 1
    if durability != "default" and not is_disk and durability not in offered:
        raise InvalidRequest(
            f"durability {durability!r} is not available on this node; use {' or '.join(offered)}",
            code="durability_unavailable",
            location="/durability",
            members={"offered": list(offered)},
        )
    if durability == "quorum" and not engine.ask_quorum():
        # Older versions could not read the topic.
        raise Unavailable(
            "durability level quorum is being enabled; retry once every node supports it",
            location="/durability",
            retry_after_s=1,
        )
    return engine.topic_put(name, _without_nulls(config))


def _without_nulls(config: Mapping[str, object]) -> dict[str, object]:
    """Replace null retention limits with 0, the engine's value for unlimited."""
    retention = config.get("retention")
    if retention is None:
        return dict(config)
    assert isinstance(retention, Mapping)
    return {**config, "retention": {name: value or 0 for name, value in retention.items()}}
