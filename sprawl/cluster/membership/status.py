"""Describe the health of this node's cluster components."""

from msgspec import structs

from sprawl.cluster.control import ClusterState
from sprawl.cluster.links import Links
from sprawl.cluster.load import Load
from sprawl.cluster.membership.interfaces import Log
from sprawl.cluster.membership.quorum import missing_voters
from sprawl.cluster.replication import Replication
from sprawl.common.model import short_id


def add_cluster_health(
    load: Load, links: Links, replication: Replication | None, log: Log | None
) -> Load:
    """Return a load report with the state of links and replication."""
    load = structs.replace(
        load,
        mtu_failures=links.dialer.mtu.failures,
        is_store_unreachable=log is not None and bool(log.bucket_failover_nodes),
    )
    if replication is None:
        return load
    _, copied_bytes, total_bytes = replication.replicator.snapshots.progress()
    return structs.replace(
        load,
        is_stuck=replication.is_stuck,
        has_stalled_commits=replication.replicator.watchdog.is_backing_off,
        lagging_followers=replication.replicator.lag.far_behind(),
        snapshot_bytes=copied_bytes,
        snapshot_total_bytes=total_bytes,
        blocked_slots=len(replication.log_repair.blocked_slots()),
    )


def describe_missing_voters(state: ClusterState, links: Links) -> str:
    """Name the voters without a link, and why their links were rejected. Empty if there are none."""
    missing = missing_voters(state, links.node_ids)
    rejections = links.dialer.rejections if missing else {}
    causes = [f"no link to node {short_id(name)}: {why}" for name, why in rejections.items()]
    return missing and "; ".join((f"missing: {missing}", *causes))
