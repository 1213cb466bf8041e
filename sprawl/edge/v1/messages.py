"""Handlers that look up, explain or cancel a message, and HEAD on a topic."""

import asyncio
from base64 import b64encode
from contextlib import suppress
from functools import partial
from typing import Annotated, Final, Literal, cast

import orjson
from msgspec import UNSET, structs
from starlette.responses import Response

from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.effects.messages import cancel_effects
from sprawl.broker.explain.delivery import LAST_ERROR
from sprawl.broker.explain.message import expiry_of
from sprawl.broker.messages.lookup import FoundMessage, parse_message_id
from sprawl.broker.operation_table.cancellation import CancelMessage
from sprawl.broker.operation_table.job_access import MessageTarget, is_visible, search_scope
from sprawl.broker.operation_table.job_lookup import (
    explain_job,
    find_job_batch,
    resolve_job,
)
from sprawl.broker.operation_table.message_changes import find_subscribers
from sprawl.broker.operation_table.promotion import LOOKUP_ERRORS
from sprawl.broker.operations.requests.subscriptions import (
    DeliveryStatus,
    ExplainDelivery,
)
from sprawl.broker.schedules.message import NAME_HEADER
from sprawl.broker.search.job import Job
from sprawl.broker.subscriptions.access import may_change_messages, may_read_history, visible_status
from sprawl.broker.topics.lookup import find_topic
from sprawl.client._header_names import header_values
from sprawl.client.replies import REPLY_HEADER, parse_reply_id
from sprawl.client.timestamps import format_timestamp
from sprawl.common.api_types import Query
from sprawl.edge.request.authorized_operations import authorized_operations
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.formats import (
    progress_fields,
    rfc3339_or_none,
    text_or_base64,
)
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.previews import effects_response, is_dry_run
from sprawl.edge.schemas.cancellation import describe_cancellation
from sprawl.edge.schemas.explain import (
    CancelRequest,
    DeliveryExplanation,
    Explanation,
    ListedDelivery,
)
from sprawl.edge.schemas.responses import Message
from sprawl.edge.v1 import job_batch_ids, job_batches
from sprawl.edge.v1.job_attempts import Attempts
from sprawl.errors import Expired, NotAllowed, NotFound, SprawlError
from sprawl.limits import EXPLAIN_SUBSCRIPTIONS_MAX
from sprawl.system.clock import SECOND_NS

_REQUESTS_AT_ONCE: Final = 16
_Topic = Annotated[str, Query("Match the id only in this topic.")]


@endpoint(
    "GET /v1/messages/{id}",
    permission="read",
    errors=("message_not_found", "message_expired", "invalid_topic", "search_limit_exceeded"),
)
async def get_message(
    call: Call,
    message_id: str,
    value: Annotated[Literal["text", "base64", "json"], Query("Encoding of the payload.")] = "text",
    topic: _Topic | None = None,
) -> Message:
    """Get a message from any tier by id. A publisher's id returns the newest match."""
    target = MessageTarget(message_id, topic, None)
    scope = None if topic is None else search_scope(call.execution(), target)
    found = await call.find_message(message_id, scope)
    return _describe(found, value)


def head(call: Call) -> Response:
    """Check that a topic read would succeed, without returning messages."""
    call.engine.reader(call.path["topic"], call.raw_query, "json", None, call.view.now_ns())
    return Response(media_type="application/json")


def _describe(found: FoundMessage, form: str) -> Message:
    stored = found.stored
    key, headers = stored["key"], _headers(stored["headers"])
    nulls = set(stored.get("null_headers", ()))
    pairs = [(name, None if at in nulls else value) for at, (name, value) in enumerate(headers)]
    ttl_s = stored["ttl_s"] or 0
    times = {
        "at": stored.get("due_ns"),
        "expires": ttl_s and stored["append_ns"] + ttl_s * SECOND_NS,
    }
    return cast(
        "Message",
        {
            "id": found.message_id,
            "topic": stored["topic"],
            "partition": found.partition,
            "offset": found.offset,
            "timestamp": format_timestamp(stored["timestamp_ms"]),
            **(
                {"key": None, "key_base64": _base64(key)}
                if isinstance(key, bytes)
                else {"key": key}
            ),
            # As in a topic read, the first of duplicate names wins.
            "headers": dict(reversed(headers)),
            **({"header_list": pairs} if nulls or len(dict(headers)) < len(headers) else {}),
            **(
                {"omitted_headers": stored["omitted_headers"]}
                if "omitted_headers" in stored
                else {}
            ),
            "content_type": stored["content_type"],
            "ttl_s": ttl_s,
            **{name: rfc3339_or_none(ns) for name, ns in times.items() if ns},
            **_value(stored["payload"], form),
            **({"tombstone": True} if stored.get("tombstone") else {}),
        },
    )


def _headers(headers: list[tuple[str | bytes, str | bytes]]) -> list[tuple[str, object]]:
    """Convert headers to JSON values. The engine returns bytes only for what is not UTF-8."""
    return [
        (
            name if isinstance(name, str) else name.decode("utf-8", "replace"),
            value if isinstance(value, str) else {"base64": _base64(value)},
        )
        for name, value in headers
    ]


def _base64(data: bytes) -> str:
    return b64encode(data).decode("ascii")


def _value(payload: bytes, form: str) -> dict[str, object]:
    if form == "base64":
        return {"base64": _base64(payload)}
    if form == "json":
        try:
            orjson.loads(payload)
        except orjson.JSONDecodeError:
            # As in a topic read, a payload that is not JSON falls back to text or base64.
            return {**text_or_base64(payload)}
        # Re-encoding would round large numbers and fail on deep nesting.
        return {"json": orjson.Fragment(payload)}
    return {**text_or_base64(payload)}


@endpoint(
    "GET /v1/messages/{id}:explain",
    permission="read",
    errors=(*LOOKUP_ERRORS, "invalid_parameter", "invalid_topic", "search_limit_exceeded"),
)
async def explain_message(
    call: Call,
    message_id: str,
    subscription: Annotated[str, Query("Explain only this subscription.")] | None = None,
    topic: _Topic | None = None,
) -> Explanation:
    """Show a message's tier, replicas, expiry and state in each subscription."""
    it, target = call.execution(), MessageTarget(message_id, topic, subscription)
    await find_job_batch(it, target)
    job = await resolve_job(it, target.id, search_scope(it, target))
    subscribers = await find_subscribers(it, job.topic, target.subscription)
    configs = {one.name: one.config for one in subscribers if is_visible(it, one)}
    deliveries: list[ListedDelivery] = []
    for row in await _explain_in_subscriptions(call, job, list(configs)):
        name = row["subscription"]
        check = partial(may_change_messages, call.principal, name, configs[name])
        deliveries.append({**row, **authorized_operations(call, change_messages=check)})
    if any(one["state"] == "unknown" for one in deliveries):
        # This raises Expired if the job's last record has been removed since the search.
        await resolve_job(it, target.id, search_scope(it, target))
    _, partition, offset = parse_message_id(job.id) or (0, 0, 0)
    document: Explanation = {
        "id": job.id,
        "publisher_id": job.chosen_id,
        "task": job.task,
        "topic": job.topic,
        "partition": partition,
        "offset": offset,
        "timestamp": format_timestamp(job.published_ns // 1_000_000),
        "tier": "removed",
        "hidden_by": None,
        "leader": None,
        "replicas": [],
        "isr": [],
        "expires": None,
        "expires_by": None,
        "schedule": None,
        "expects_reply": False,
        "subscriptions": deliveries,
        "subscriptions_count": len(configs),
    }
    if job.message is not None:
        with suppress(Expired, NotFound):
            _add_storage(call, document, await call.broker.storage.search.read(job.id))
    return document


def _add_storage(call: Call, document: Explanation, found: FoundMessage) -> None:
    """Fill in what only a stored message can tell."""
    topic = find_topic(call.engine, found.stored["topic"])
    (slot,) = call.view.cluster.slots([topic["partitions"][found.partition]["slot"]])
    expires_ns, expires_by = expiry_of(call.engine, call.principal, topic, found.stored)
    schedule = dict(found.stored["headers"]).get(NAME_HEADER)
    document.update(
        {
            "topic": origin_of(found)[1],
            "timestamp": format_timestamp(found.stored["timestamp_ms"]),
            "tier": found.tier,
            "hidden_by": found.stored.get("hidden_by"),
            "leader": slot.leader,
            "replicas": list(slot.replicas),
            "isr": list(slot.in_sync),
            "expires": rfc3339_or_none(expires_ns),
            "expires_by": expires_by,
            "schedule": schedule if isinstance(schedule, str) else None,
            "expects_reply": _expects_reply(found),
        }
    )


def _expects_reply(found: FoundMessage) -> bool:
    value = next(iter(header_values(found.stored["headers"], REPLY_HEADER)), None)
    return isinstance(value, str) and parse_reply_id(value, origin_of(found)[1]) is not None


@endpoint(ExplainDelivery, errors=(*LOOKUP_ERRORS, "search_limit_exceeded"))
async def explain_delivery(call: Call, name: str, message_id: str) -> DeliveryExplanation:
    """Show a message's state in one subscription."""
    it, target = call.execution(), MessageTarget(message_id, None, name)
    # This node owns the subscription, which must exist.
    call.broker.delivery.table.get(name)
    try:
        job = await resolve_job(it, target.id, search_scope(it, target))
    except Expired, NotAllowed:
        if parse_message_id(target.id) is None:
            raise
        # The subscription tells whether it reads that topic, and may have a copy of the message.
        job = Job(id=target.id, origin=target.id, topic="", published_ns=0)
    return _describe_delivery(call, name, job, await explain_job(it, job, name))


async def cancel(call: Call) -> Response:
    """Cancel a message in all of its subscriptions or in one, and report where it was too late."""
    target = _target(call, decode(call.body, CancelRequest))
    if (batch := await find_job_batch(call.execution(), target)) is not None:
        batch, effects = await job_batches.cancel_job_batch(call, batch.id)
        if batch.final_job_id is None:
            cancellation = job_batch_ids.as_cancellation(batch)
            return effects_response(call, effects, cancellation, requested=effects)
        target = job_batch_ids.final_job_of(batch, call.principal)
    message_id, results, hidden, effects, children = await call.run(
        CancelMessage(target, is_dry_run(call), call.confirmation)
    )
    document = describe_cancellation(message_id, results, hidden)
    return effects_response(
        call, effects, document, requested=[*cancel_effects(results), *children]
    )


def _target(call: Call, request: CancelRequest) -> MessageTarget:
    given = {name: one for name, one in structs.asdict(request).items() if one is not UNSET}
    return MessageTarget(call.path["id"], **given)


async def _explain_in_subscriptions(
    call: Call, job: Job, names: list[str]
) -> list[DeliveryExplanation]:
    limiter = asyncio.Semaphore(_REQUESTS_AT_ONCE)

    async def ask(name: str) -> DeliveryExplanation:
        try:
            async with limiter:
                found = await explain_job(call.execution(), job, name)
        except SprawlError as error:
            # The detail could name a dead-letter topic that the caller may not see.
            found = DeliveryStatus("unknown", f"the lookup failed with {error.code}")
            if job.message is None and isinstance(error, Expired | NotFound):
                found = DeliveryStatus("unknown", "it was removed, and left no record here")
        return _describe_delivery(call, name, job, found)

    return await asyncio.gather(*map(ask, names[:EXPLAIN_SUBSCRIPTIONS_MAX]))


def _describe_delivery(
    call: Call, name: str, job: Job, status: DeliveryStatus
) -> DeliveryExplanation:
    found = visible_status(call.principal, call.engine, status)
    has_details = may_read_history(call.principal, name)
    attempts = Attempts(job, name, call.principal)
    # The caller can read this error in the dead letter.
    quotes_letter = found.state == "dead_lettered" and found.dead_letter and not found.redriven
    reason = found.reason if has_details or quotes_letter else found.reason.partition(LAST_ERROR)[0]
    return {
        "subscription": name,
        "state": found.state,
        "reason": reason,
        "attempts": attempts.count(found),
        "until": rfc3339_or_none(found.until_ns),
        "leased_at": rfc3339_or_none(found.leased_ns),
        "blocked_by": found.blocked_by,
        "dead_letter": found.dead_letter,
        "redriven": found.redriven,
        "stopping": found.is_stopping,
        **progress_fields(found.progress if has_details else None),
        "history": attempts.history if has_details else [],
    }
