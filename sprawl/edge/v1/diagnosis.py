"""The handlers for ``/v1/diagnoses`` and for a subscription's workers."""

from msgspec.structs import asdict
from starlette.responses import Response

from sprawl.broker.diagnosis.workers import WorkerStatus, list_workers
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339_or_none
from sprawl.edge.schemas.diagnosis import Worker, Workers
from sprawl.limits import WORKER_MESSAGES_LISTED_MAX


async def page(call: Call) -> Response:
    """Return one page of the warnings about the subscriptions that the caller may see."""
    caller, after = call.caller, call.query.get("page_token", "")
    found = await call.broker.monitoring.diagnoses.cluster_page(caller, after)
    listed = [{"subscription": name, **asdict(one)} for name, one in found.warnings.items()]
    return json_response(
        {"diagnoses": listed, "next_page_token": found.last_name, "complete": found.is_complete}
    )


async def workers(call: Call) -> Response:
    """Return a subscription's workers and the messages that they hold."""
    delivery = call.broker.delivery
    live = delivery.table.get(call.path["name"])
    stats = await delivery.stats(live, WORKER_MESSAGES_LISTED_MAX)
    document: Workers = {
        "workers": [_describe(one) for one in list_workers(delivery.workers, live, stats)],
        "complete": stats.is_whole and stats.health is not None,
    }
    return json_response(document)


def _describe(status: WorkerStatus) -> Worker:
    worker = status.worker
    return {
        "name": worker.name if worker else None,
        "address": worker.address if worker else None,
        "state": status.state,
        "last_seen": rfc3339_or_none(worker.seen_ns if worker else None),
        "leased": status.leased_count,
        "messages": [
            {
                "id": lease.message_id,
                "attempts": lease.attempts,
                "leased_at": rfc3339_or_none(lease.leased_ns or None),
                "lease_expires_at": rfc3339_or_none(lease.until_ns or None),
            }
            for lease in status.leases
        ],
    }
