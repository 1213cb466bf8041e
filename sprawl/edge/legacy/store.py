"""Handlers for ``/store``. A disabled tier reports zeros, and operations on it return 501."""

from starlette.responses import Response

from sprawl.broker.storage.maintenance import compact, move_topic
from sprawl.broker.storage.usage import StoreReport, TierReport, store_report
from sprawl.edge.legacy.bodies import missing, parse_fields, text_field
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339, rfc3339_or_none
from sprawl.edge.schemas.legacy import SetTier
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable, error_for
from sprawl.limits import COMPACT_WAIT_S
from sprawl.security import rights
from sprawl.system.clock import SECOND_NS


def get(call: Call) -> Response:
    """Return the usage of each tier."""
    view, broker = call.view, call.broker
    report = store_report(call.engine, broker.tiers.disk, broker.tiers.cloud)
    disk: dict[str, object] = {"enabled": False, "path": view.disk_path} | _disabled_tier_fields()
    if report.disk is not None:
        disk = {"enabled": True, "path": view.disk_path} | _describe_tier(call, report, report.disk)
    cloud: dict[str, object] = {"enabled": False, "endpoint": "", "bucket": "", "degraded": False}
    if report.cloud is None or call.broker.tiers.cloud is None:
        cloud |= _disabled_tier_fields()
    else:
        stats = call.broker.tiers.cloud.stats()
        cloud = {
            "enabled": True,
            "endpoint": stats.endpoint,
            "bucket": stats.bucket,
            "degraded": stats.is_degraded,
        } | _describe_tier(call, report, report.cloud)
        if stats.error:
            cloud["last_error"] = stats.error
    return json_response(
        {
            "storage_type": view.settings.storage_type_asked,
            "memory": {"enabled": True} | _describe_tier(call, report, report.memory),
            "disk": disk,
            "cloud": cloud,
            "storage_type_effective": view.storage_type_effective,
        }
    )


def tiers(call: Call) -> Response:
    """Return the enabled tiers and the thresholds for moving data between them."""
    view = call.view
    policies = {
        "memory_to_disk_threshold_bytes": view.settings.memory_max_size,
        "memory_to_disk_age_seconds": int(view.settings.memory_to_disk_age),
        "disk_to_cloud_age_seconds": int(view.settings.disk_to_cloud_age),
        "disk_to_cloud_threshold_bytes": view.settings.disk_to_cloud_bytes,
    }
    has_disk, has_cloud = call.broker.tiers.disk is not None, call.broker.tiers.cloud is not None
    names = ["memory", *(["disk"] if has_disk else []), *(["cloud"] if has_cloud else [])]
    return json_response(
        {
            "tiers": names,
            "policies": policies,
            "disk_enabled": has_disk,
            "cloud_enabled": has_cloud,
            **policies,
            "disk_path": view.disk_path,
        }
    )


async def set_tier(call: Call) -> Response:
    """Move the current messages of all topics to the requested tier or a slower one."""
    fields = parse_fields(call, SetTier.__annotations__)
    topic, tier = text_field(fields, "topic"), text_field(fields, "tier")
    if topic is None:
        raise missing("Topic is required")
    if tier is None:
        raise missing("Tier is required")
    try:
        await move_topic(
            call.engine,
            call.broker.tiers.disk,
            call.broker.tiers.cloud,
            topic,
            tier,
            node_id=call.view.node_id,
        )
        if tier != "memory" and call.broker.peers is not None:
            await call.broker.peers.evict_memory()
    except (InvalidRequest, NotAvailable, Unavailable) as error:
        if error.code not in ("invalid_member", "not_available", "unavailable"):
            raise
        detail = f"Failed to set storage tier: {error.detail}"
        raise error_for(error.code, detail, retry_after_s=error.retry_after_s) from error
    done = {"status": "success", "tier": tier, "topic": topic}
    if tier == "cloud" and (
        blocking := await call.broker.producers.transactions.list_long_running()
    ):
        return json_response({**done, "status": "partial", "blocking_transactions": blocking})
    return json_response(done)


async def compact_now(call: Call) -> Response:
    """Apply retention and reclaim space. After 30 s, respond and continue in the background."""
    is_done = await compact(call.broker.tiers.disk)
    estimate_ns = call.view.now_ns() + (0 if is_done else int(COMPACT_WAIT_S * SECOND_NS))
    done = ("Storage compaction completed successfully", "compaction_completed")
    message, status = done if is_done else ("Storage compaction started", "compaction_started")
    return json_response(
        {
            "success": True,
            "message": message,
            "status": status,
            "tiers": ["disk"],
            "estimated_completion": rfc3339(estimate_ns),
        }
    )


def _describe_tier(call: Call, report: StoreReport, tier: TierReport) -> dict[str, object]:
    fields: dict[str, object] = {
        "messages": tier.message_count,
        "message_count": tier.message_count,
        "bytes_used": tier.used_bytes,
        "used_bytes": tier.used_bytes,
        "capacity_bytes": tier.capacity_bytes,
        "topics": rights.visible_topics(call.principal, tier.topics),
        "oldest_message": rfc3339_or_none(tier.oldest_ns),
        "newest_message": rfc3339_or_none(tier.newest_ns),
        "stored_messages": tier.stored_count,
        "stored_bytes": tier.stored_bytes,
    }
    if report.is_truncated:
        fields["topics_truncated"] = True
    return fields


def _disabled_tier_fields() -> dict[str, object]:
    return {
        "messages": 0,
        "message_count": 0,
        "bytes_used": 0,
        "used_bytes": 0,
        "capacity_bytes": 0,
        "topics": [],
        "oldest_message": None,
        "newest_message": None,
        "stored_messages": 0,
        "stored_bytes": 0,
    }
