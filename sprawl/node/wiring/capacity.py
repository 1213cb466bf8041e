"""Connect the capacity monitor to the engine and the storage tiers."""

from typing import TYPE_CHECKING

from sprawl.limits import DISK_REJECT_PERCENT
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.storage import Storage
from sprawl.predictor.capacity.monitor import CapacityMonitor, Counters
from sprawl.predictor.capacity.report import DiskUsage
from sprawl.predictor.capacity.topics import TopicTracker

if TYPE_CHECKING:
    from sprawl.cloud.tier import CloudTier


def build_capacity_monitor(
    context: NodeContext, storage: Storage, cloud: CloudTier | None
) -> CapacityMonitor:
    """Build the monitor, which the predictor runs."""
    settings, view, engine, disk = context.settings, context.view, storage.engine, storage.disk

    def read_counters() -> Counters:
        counters = engine.stats()["counters"]
        return Counters(
            commits=0 if disk is None else disk.committer.stats.commits,
            requests=sum(counters[f"{kind}_requests"] for kind in ("publish", "fetch", "cold")),
            log_bytes=engine.head_lsn(),
            disk_rejections=counters["disk_behind"] + counters["disk_without_room"],
            is_throttled=engine.is_throttling,
        )

    def read_disk() -> DiskUsage | None:
        if disk is None or not settings.has_disk:
            return None
        limit = disk.maintenance.limit
        free = limit.headroom_bytes
        used = max(limit.bytes_max * DISK_REJECT_PERCENT // 100 - free, 0)
        if (group := settings.process_group) and not limit.is_configured:
            # The processes of a group fill one file system together.
            free //= max(sum(one.process_group == group for one in view.cluster.placement), 1)
        return DiskUsage(
            used_bytes=used,
            limit_bytes=max(used + free, 1),
            is_offloaded=cloud is not None and cloud.fault()[0] in {"", "blocked"},
        )

    return CapacityMonitor(read_counters, read_disk, TopicTracker(engine), view.now_ns)
