"""Combine the metrics of the processes that share an HTTP port."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from sprawl.broker.operations.requests.monitoring import MetricsReport, ReportMetrics
from sprawl.edge.request.call import Call
from sprawl.errors import SprawlError
from sprawl.metrics.registry import Family, Metric, Sample

_TIMEOUT_S: Final = 2.0
_SUMMED_FIELDS: Final = frozenset(
    {
        "bytes_stored",
        "cache_capacity",
        "cache_hit_count",
        "cache_miss_count",
        "cache_size",
        "dht_lookups",
        "goroutines",
        "heap_objects",
        "message_rate",
        "messages_received",
        "messages_routed",
        "messages_sent",
        "messages_stored",
        "route_cache_hits",
        "route_errors",
        "total_allocated_bytes",
    }
)


def is_shared_port(call: Call) -> bool:
    """Return whether the client could have reached another process at the address that it used."""
    return bool(call.view.settings.process_group) and not (
        call.context.is_health_port
        or call.headers.get("host", "").endswith(f":{call.view.http_port}")
    )


async def add_other_processes(
    call: Call, request: ReportMetrics, own: MetricsReport
) -> MetricsReport:
    """Merge this process's report with those of the others. One that does not respond is omitted."""
    view, reports = call.view, {call.view.node_id: own}
    group = view.settings.process_group

    async def fetch(node_id: str) -> None:
        with suppress(SprawlError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                reports[node_id] = await call.broker.operations.run_on(
                    node_id, request, call.caller
                )

    node_ids = {one.node_id for one in view.cluster.members if one.process_group == group}
    await asyncio.gather(*map(fetch, node_ids - {view.node_id}))
    if request.is_json:
        document = _merge_fields([report.document for report in reports.values()])
        return MetricsReport(document=document | {"node_id": group})
    return MetricsReport(_merge_families(reports))


def _merge_families(reports: Mapping[str, MetricsReport]) -> list[Family]:
    """Label each sample with its process. Sums would decrease when one process restarts."""
    samples: dict[Metric, list[Sample]] = {}
    for node_id, report in sorted(reports.items()):
        for family in report.families:
            samples.setdefault(family.metric, []).extend(
                Sample(one.suffix, (("process", node_id), *one.labels), one.value)
                for one in family.samples
            )
    return [Family(metric, tuple(found)) for metric, found in samples.items()]


def _merge_fields(documents: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Add up the counts and unite the lists. Any other field gets its highest value."""
    merged: dict[str, Any] = {}
    for name in dict.fromkeys(name for document in documents for name in document):
        values = [one[name] for one in documents if one.get(name) is not None]
        match values:
            case [dict(), *_]:
                merged[name] = _merge_fields(values)
            case [list() | tuple(), *_]:
                merged[name] = sorted({item for items in values for item in items})
            case _:
                merged[name] = sum(values) if name in _SUMMED_FIELDS else max(values, default=None)
    return merged
