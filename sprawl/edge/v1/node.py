"""Handlers for ``/v1/node``. They never expose a setting that could contain a secret."""

from starlette.responses import Response

from sprawl.broker.node_view import ClockState
from sprawl.broker.storage.usage import TierReport, store_report
from sprawl.clock import SECOND_NS
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.metrics.registry import gauge


def get(call: Call) -> Response:
    """Return the node's identity, clock, ports and storage usage."""
    view, stats = call.view, call.context.stats()
    report = store_report(
        call.engine,
        call.broker.tier,
        call.broker.cloud,
        disk_bytes_max=view.disk_bytes_max,
    )
    tiers = {"memory": report.memory, "disk": report.disk, "cloud": report.cloud}
    return json_response(
        {
            "node_id": view.node_id,
            "version": view.version,
            "state": view.state,
            "started": rfc3339(view.started_ns),
            "uptime_s": round(view.uptime_s(), 3),
            "clock": _clock(view.clock_state()),
            "address": view.address,
            "ports": {
                "http": view.http_port,
                "health": view.health_port,
                "cluster": view.bind_port,
            },
            "storage": {
                "type": view.storage_type,
                "effective": view.storage_type_effective,
                "tiers": [name for name, tier in tiers.items() if tier is not None],
                **{name: _tier(tier) for name, tier in tiers.items() if tier is not None},
            },
            "topics": report.topic_count,
            "connections": gauge(stats, "connections"),
        }
    )


async def accept_clock(call: Call) -> Response:
    """Make the node's message clock follow the wall clock, and return the new clock state."""
    await call.view.accept_clock()
    return json_response(_clock(call.view.clock_state()))


def _clock(state: ClockState) -> dict[str, object]:
    return {
        "node_time": rfc3339(state.node_ns),
        "wall_time": rfc3339(state.wall_ns),
        "difference_s": round((state.wall_ns - state.node_ns) / SECOND_NS, 3),
        "suspect": state.is_suspect,
    }


def _tier(tier: TierReport) -> dict[str, int]:
    return {
        "messages": tier.message_count,
        "bytes": tier.used_bytes,
        "capacity_bytes": tier.capacity_bytes,
    }
