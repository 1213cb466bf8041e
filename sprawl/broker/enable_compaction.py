"""Check that the partitions on other nodes allow compaction. The engine checks the local ones."""

from collections.abc import Mapping

from sprawl.broker.engine import Engine
from sprawl.broker.topic_stats import partition_keys
from sprawl.cluster.reads.partitions import Partitions
from sprawl.errors import Conflict, Unavailable


def requests_compaction(config: Mapping[str, object]) -> bool:
    """Return whether topic settings turn compaction on."""
    return bool(config.get("compaction")) or config.get("cleanup_policy", "delete") != "delete"


async def check_remote_ttls(engine: Engine, partitions: Partitions | None, name: str) -> None:
    """Raise Conflict if a topic that is not compacted yet has messages that will expire.

    Raises Unavailable if a partition cannot be checked.
    """
    if partitions is None or engine.leads_topic(name):
        return
    topic = engine.topic_get(name)
    if topic is None or requests_compaction(topic["config"]):
        return
    keys = partition_keys(topic["topic_id"], len(topic["partitions"]))
    found = await partitions.describe(keys, with_ttls=True)
    for key in keys:
        if key not in found:
            detail = f"partition {key[1]} of topic {name} has no reachable replica"
            raise Unavailable(detail, code="no_leader", retry_after_s=1)
        if found[key].get("has_ttls"):
            raise Conflict(
                f"cannot enable compaction while messages in partition {key[1]} have a TTL, because "
                "replaced and deleted values could reappear; set ttl_s to 0 and wait for those "
                "messages to expire, or use a new topic",
                code="topic_conflict",
                location="/cleanup_policy",
            )
