"""Handlers that list, redrive and purge a subscription's dead letters."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, cast
from urllib.parse import urlencode

import msgspec
import orjson

from sprawl._native import Engine, cursor_decode
from sprawl.broker.dead_letters.redrive_ledger import Action, TaskSpec
from sprawl.broker.effects.confirmation import confirmed_offsets, replaced_error
from sprawl.broker.effects.messages import confirmed_dead_letters, preview_dead_letter_purge
from sprawl.broker.subscriptions.access import may_read_dead_letters, require_own
from sprawl.broker.subscriptions.admin import flush_dead_letters
from sprawl.client.dead_letter_filter import Selection
from sprawl.client.http import Request
from sprawl.client.job_ids import TASK_HEADER
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.positions import PartitionOffsets
from sprawl.edge.request import query
from sprawl.edge.request.call import Call, Changed
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.endpoint import Parameter, integer
from sprawl.edge.request.formats import rfc3339, rfc3339_or_none
from sprawl.edge.schemas.dead_letters import DeadLetterJob, DeadLetterPage, DeadLetterRequest
from sprawl.edge.transport.loopback import NO_CLIENT, Connect, request_once
from sprawl.errors import NotFound, Timeout, Unavailable
from sprawl.limits import READ_LIMIT_MAX
from sprawl.security import rights
from sprawl.util.decoding import prepared
from sprawl.util.text import canonical_position

_PAGE_DEFAULT: Final = 100
_CURSOR_PREFIX: Final = "cursor:"
# A small task finishes within this time, which saves its caller from polling.
_TASK_WAIT_S: Final = 1.0


@endpoint(
    "GET /v1/subscriptions/{name}/dead-letters",
    permission="consume",
    parameters=(
        Parameter("from", str, "Start position, as in a topic read."),
        Parameter("task", str, "List only the dead letters of this task."),
        Parameter("limit", integer(1, READ_LIMIT_MAX), "Maximum number of dead letters."),
    ),
    errors=(
        "subscription_not_found",
        "invalid_parameter",
        "invalid_cursor",
        "offset_expired",
        "offset_out_of_range",
    ),
)
async def list_dead_letters(call: Call) -> DeadLetterPage:
    """List the dead letters that were neither redriven nor purged."""
    live = _subscription(call)
    limit = query.integer(call.query, "limit", _PAGE_DEFAULT, 1, READ_LIMIT_MAX)
    start = canonical_position(call.query.get("from", "earliest"))
    topics = _topics_left_to_read(call.engine, _readable_topics(call, live), start)
    headers = {"dead-letter-subscription": live.name}
    if (task := query.task_name(call.query)) is not None:
        headers[TASK_HEADER] = task
    found = await _read_letters(call.context.connect, headers, topics, start, limit)
    ledger = await call.broker.dead_letters.redrives.ledger(live)
    letters = [
        one
        for one in found["messages"]
        if ledger.action_taken_on(one["id"]) is None and _is_readable(call, one)
    ]
    queues = call.broker.dead_letters.redrives.queues
    unavailable = await queues.find_unavailable(one["id"] for one in letters)
    letters = [one for one in letters if unavailable.get(one["id"]) != "deleted"]
    return cast("DeadLetterPage", {"topic": live.config.dead_letter, **found, "messages": letters})


@endpoint(
    "POST /v1/subscriptions/{name}:redrive",
    permission="manage",
    errors=("subscription_not_found", "subscription_conflict"),
)
async def redrive(call: Call, body: DeadLetterRequest) -> DeadLetterJob:
    """Return dead letters to this subscription only."""
    await flush_dead_letters(call.broker.delivery, _subscription(call).name)
    return await _start_task(call, _task_spec(body, "redrive"), body.id or None)


@endpoint(
    "POST /v1/subscriptions/{name}:purge-dead-letters",
    permission="own",
    guard="local",
    errors=("subscription_not_found", "subscription_conflict", "forbidden"),
)
async def purge_dead_letters(call: Call, body: DeadLetterRequest) -> Changed[DeadLetterJob | None]:
    """Discard this subscription's dead letters."""
    spec, live = _task_spec(body, "purge"), _subscription(call)
    topics, confirmation = _readable_topics(call, live), call.confirmation
    count = None if confirmation is None else confirmed_dead_letters(live, confirmation)
    if count:
        # The task spares later dead letters, so the check does not count them.
        spec = msgspec.structs.replace(spec, limit=min(count, spec.limit or count))
    effects = await preview_dead_letter_purge(call.broker, live, spec, topics)
    if not call.may_apply(effects):
        return Changed(effects, None, requested=effects)
    ends = confirmed_offsets(confirmation, live.number)
    if confirmation is not None and ends is None:
        ends = effects.offsets
    await flush_dead_letters(call.broker.delivery, live.name)
    # The subscription may have been replaced during the waits.
    require_own(call.principal, call.broker.delivery, live.name)
    if confirmation is not None and _subscription(call).number != live.number:
        raise replaced_error()
    task = await _start_task(call, spec, body.id or None, ends)
    return Changed(effects, task, requested=effects)


@endpoint(
    "DELETE /v1/subscriptions/{name}:redrive",
    permission="manage",
    errors=("subscription_not_found", "not_found"),
)
async def cancel_redrive(call: Call) -> DeadLetterJob:
    """Cancel the running redrive or dead-letter purge."""
    live = _subscription(call)
    if (await call.broker.dead_letters.redrives.ledger(live)).running:
        await call.broker.dead_letters.redrives.runner(live).cancel()
    return await _describe_task(call)


@endpoint(
    "GET /v1/subscriptions/{name}:redrive",
    permission="consume",
    errors=("subscription_not_found", "not_found"),
)
async def get_redrive(call: Call) -> DeadLetterJob:
    """Show the progress of the latest redrive or dead-letter purge."""
    return await _describe_task(call)


async def _describe_task(call: Call) -> DeadLetterJob:
    live = _subscription(call)
    task = (await call.broker.dead_letters.redrives.ledger(live)).job
    if task is None:
        raise NotFound(f"subscription {live.name} has had no redrive or purge")
    spans = [span for scan in task.scans for span in scan.spans]
    return cast(
        "DeadLetterJob",
        {
            "id": task.id,
            "state": task.state,
            "messages": task.messages,
            "scanned": sum(span.next - span.start for span in spans),
            "total": sum(span.end - span.start for span in spans),
            **msgspec.to_builtins(task.spec, order="deterministic"),
            "started": rfc3339(task.started_ns),
            "finished": rfc3339_or_none(task.finished_ns),
            "error": task.error,
        },
    )


def _task_spec(request: DeadLetterRequest, action: Action) -> TaskSpec:
    selection = msgspec.convert(msgspec.to_builtins(request.filter), prepared(Selection))
    return TaskSpec(action, selection, request.limit or None, request.rate or None)


async def _start_task(
    call: Call, spec: TaskSpec, task_id: str | None, ends: PartitionOffsets | None = None
) -> DeadLetterJob:
    live = _subscription(call)
    runner = call.broker.dead_letters.redrives.runner(live)
    await runner.start(spec, task_id, _readable_topics(call, live), ends)
    try:
        await runner.wait(_TASK_WAIT_S)
        return await _describe_task(call)
    except Unavailable as error:
        # That error would wrongly tell the client that nothing changed.
        detail = f"the {spec.action} has started, but its progress is unknown: {error.detail}"
        raise Timeout(detail, code="leader_lost") from error


async def _read_letters(
    connect: Connect, headers: dict[str, str], topics: Sequence[str], start: str, limit: int
) -> dict[str, Any]:
    """Return a JSON page of the dead letters with ``headers``, from one topic after the other.

    ``start`` is the ``from`` of a topic read. The page's cursor is that of the last topic read. Each
    read is a loopback request, because only the native route builds a page with a cursor over
    several partitions, and with their gaps.
    """
    page: dict[str, Any] = {"messages": [], "cursor": None, "up_to_date": True}
    filters: dict[str, str | int] = {f"header.{name}": value for name, value in headers.items()}
    for topic in topics:
        if not page["up_to_date"] or len(page["messages"]) >= limit:
            return page | {"up_to_date": False}
        # A topic is created with its first dead letter.
        with suppress(NotFound):
            filters |= {"wait": 0, "from": start, "limit": limit - len(page["messages"])}
            request = Request("GET", f"/v1/topics/{topic}/messages?{urlencode(filters)}")
            found = orjson.loads((await request_once(connect(NO_CLIENT), request)).body)
            letters = [one | {"topic": topic} for one in found["messages"]]
            page |= found | {"messages": page["messages"] + letters}
        if start.startswith(_CURSOR_PREFIX):
            start = "earliest"
    return page


def _topics_left_to_read(engine: Engine, topics: Sequence[str], start: str) -> Sequence[str]:
    """Return the topics that a listing from ``start`` has yet to read."""
    if len(topics) == 1 or not start.startswith(_CURSOR_PREFIX):
        return topics
    ids = [entry[0] for entry in cursor_decode(start.removeprefix(_CURSOR_PREFIX))[:1]]
    names = {name for _, name, _ in engine.topics.for_segment(ids)}
    # The read of the last topic reports a cursor that belongs to none of them.
    return topics[next((at for at, topic in enumerate(topics) if topic in names), -1) :]


def _readable_topics(call: Call, live: LiveSubscription) -> list[str]:
    """Return the subscription's dead-letter topics, without earlier ones hidden from the caller."""
    return [
        topic
        for topic in live.dead_letter_topics
        if may_read_dead_letters(call.principal, live.name, topic)
    ]


def _is_readable(call: Call, letter: dict[str, Any]) -> bool:
    """Return True if the caller may read a dead letter's topic, or the topic that it came from."""
    topics = letter["topic"], letter["headers"].get("dead-letter-topic")
    return any(isinstance(one, str) and rights.may_read(call.principal, one) for one in topics)


def _subscription(call: Call) -> LiveSubscription:
    live = call.broker.delivery.table.get(call.path["name"])
    if not may_read_dead_letters(call.principal, live.name, live.config.dead_letter):
        raise rights.forbidden(call.principal, "read the subscription's dead-letter topic")
    return live
