"""``GET /v1/tiers``: the tiers that are on, what lies in them, and what is wrong there.

In: a call. Out: a response. Invariant: the counts of the tiers add up to what can be read.
"""

from starlette.responses import Response

from sprawl._native import topic_id_text
from sprawl.broker.store_report import TierReport, store_report
from sprawl.edge.call import Call
from sprawl.edge.formats import json_response, rfc3339_or_none
from sprawl.errors import NotAvailable
from sprawl.log.stats import CloudFigures, DiskFigures
from sprawl.metrics.registry import gauge


def get(call: Call) -> Response:
    """``GET /v1/tiers``."""
    disk, cloud, view = call.context.tier, call.context.cloud, call.view
    held = store_report(call.engine, disk, cloud, disk_bytes_max=view.disk_bytes_max)
    shown = [{"tier": "memory"} | _tier(held.memory) | {"age_s": view.memory_to_disk_age_s}]
    if disk is not None and held.disk is not None:
        figures, stats = disk.figures(), call.engine.stats()
        shown.append(
            {"tier": "disk"}
            | _tier(held.disk)
            | {
                "path": figures.path,
                "state": figures.state,
                "windows": figures.windows_count,
                "unsynced_messages": gauge(stats, "unsynced_messages"),
                "unsynced_bytes": gauge(stats, "unsynced_bytes"),
                "shed_bytes": figures.shed_bytes,
                "lacking_slots": figures.lacking_slots,
                "verified_bytes": figures.scrubbed_bytes,
            }
            | _damage(figures)
        )
    if cloud is not None and held.cloud is not None:
        moved = cloud.figures()
        shown.append(
            {"tier": "cloud"}
            | _tier(held.cloud)
            | {
                "endpoint": moved.endpoint,
                "bucket": moved.bucket,
                "prefix": moved.prefix,
                "state": moved.state,
                "fork_status": moved.fork_status or None,
                "last_error": moved.error or None,
                "segments": moved.segments_count,
                "waiting_windows": moved.waiting_windows,
                "lag_s": round(moved.lag_s, 3),
                "moved_windows": moved.moved_windows,
                "uploaded_bytes": moved.uploaded_bytes,
                "reads": moved.reads,
                "requests": moved.requests,
            }
            | _damage(moved)
        )
    return json_response({"tiers": shown})


async def fork(call: Call) -> Response:
    """Start moving a fenced cloud tier to a new prefix. ``GET /v1/tiers`` reports the progress."""
    if (cloud := call.context.cloud) is None:
        raise NotAvailable("the cloud tier is off")
    await cloud.fork()
    return json_response({"state": cloud.figures().state})


def _tier(tier: TierReport) -> dict[str, object]:
    return {
        "messages": tier.message_count,
        "bytes": tier.used_bytes,
        "stored_messages": tier.stored_count,
        "stored_bytes": tier.stored_bytes,
        "capacity_bytes": tier.capacity_bytes,
        "oldest": rfc3339_or_none(tier.oldest_ns),
        "newest": rfc3339_or_none(tier.newest_ns),
    }


def _damage(figures: DiskFigures | CloudFigures) -> dict[str, object]:
    return {
        "damaged_count": figures.damaged_count,
        "damaged": [
            {
                "topic_id": topic_id_text(found.topic_id),
                "partition": found.partition,
                "from": found.first,
                "to": found.end,
                "reason": found.why,
            }
            for found in figures.damaged
        ],
    }
