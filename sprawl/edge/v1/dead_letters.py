"""Handlers that list, redrive and purge a subscription's dead letters."""

from typing import Final

import msgspec
from starlette.responses import Response

from sprawl.broker.dead_letters.reader import read_letters, topics_from
from sprawl.broker.dead_letters.redrive_ledger import Action, JobSpec, Selection
from sprawl.broker.subscriptions.admin import flush_dead_letters
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339, rfc3339_or_none
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.dead_letters import DeadLetterRequest
from sprawl.errors import NotFound, Timeout, Unavailable
from sprawl.limits import READ_LIMIT_MAX
from sprawl.security import rights

_PAGE_DEFAULT: Final = 100
# A small job finishes within this time, which saves its caller from polling.
_JOB_WAIT_S: Final = 1.0


async def page(call: Call) -> Response:
    """Return one page of the dead letters that were neither redriven nor purged."""
    live = _subscription(call)
    limit = integer(call.query, "limit", _PAGE_DEFAULT, 1, READ_LIMIT_MAX)
    start = call.query.get("from", "earliest")
    topics = topics_from(call.engine, _readable_topics(call, live), start)
    found = await read_letters(call.context.api, live.name, topics, start, limit)
    ledger = await call.context.redrives.ledger(live)
    letters = [one for one in found["messages"] if ledger.action_on(one["id"]) is None]
    return json_response({"topic": live.config.dead_letter, **found, "messages": letters})


async def redrive(call: Call) -> Response:
    """Start returning dead letters to their subscription."""
    return await _start(call, "redrive")


async def purge(call: Call) -> Response:
    """Start discarding dead letters."""
    return await _start(call, "purge")


async def cancel(call: Call) -> Response:
    """Stop the running redrive or purge."""
    live = _subscription(call)
    if (await call.context.redrives.ledger(live)).running:
        await call.context.redrives.runner(live).cancel()
    return await status(call)


async def status(call: Call) -> Response:
    """Return the progress of the latest redrive or purge."""
    live = _subscription(call)
    job = (await call.context.redrives.ledger(live)).job
    if job is None:
        raise NotFound(f"subscription {live.name} has had no redrive or purge")
    spans = [span for scan in job.scans for span in scan.spans]
    return json_response(
        {
            "id": job.id,
            "state": job.state,
            "messages": job.messages,
            "scanned": sum(span.next - span.start for span in spans),
            "total": sum(span.end - span.start for span in spans),
            **msgspec.to_builtins(job.spec, order="deterministic"),
            "started": rfc3339(job.started_ns),
            "finished": rfc3339_or_none(job.finished_ns),
            "error": job.error,
        }
    )


async def _start(call: Call, action: Action) -> Response:
    request = decode(call.body, DeadLetterRequest)
    selection = msgspec.convert(msgspec.to_builtins(request.filter), Selection)
    spec = JobSpec(action, selection, request.limit or None, request.rate or None)
    call.view.cluster.require_upgraded(f"a {action}")
    await flush_dead_letters(call.context.delivery, _subscription(call).name)
    live = _subscription(call)
    runner = call.context.redrives.runner(live)
    await runner.start(spec, request.id or None, _readable_topics(call, live))
    try:
        await runner.wait(_JOB_WAIT_S)
        return await status(call)
    except Unavailable as error:
        # That error would wrongly tell the client that nothing changed.
        detail = f"the {action} has started, but its progress is unknown: {error.detail}"
        raise Timeout(detail, code="leader_lost") from error


def _readable_topics(call: Call, live: LiveSubscription) -> list[str]:
    """Return the subscription's dead-letter topics, without earlier ones hidden from the caller."""
    return [topic for topic in live.dead_letter_topics if rights.may_read(call.principal, topic)]


def _subscription(call: Call) -> LiveSubscription:
    live = call.context.delivery.table.get(call.path["name"])
    # Dead letters may come from topics that the subscription no longer reads.
    if not rights.may_read(call.principal, live.config.dead_letter):
        raise rights.forbidden(call.principal, "read the subscription's dead-letter topic")
    return live
