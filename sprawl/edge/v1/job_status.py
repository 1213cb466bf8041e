"""The handler that reports one job in one subscription, and waits for its end."""

import asyncio
from contextlib import suppress
from hmac import compare_digest
from typing import Final, NamedTuple

import orjson
from starlette.responses import Response

from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.explain.delivery import LAST_ERROR
from sprawl.broker.job_batches.access import is_author
from sprawl.broker.messages.lookup import incomplete_search_error, is_valid_key, parse_message_id
from sprawl.broker.operation_table.job_history import read_result
from sprawl.broker.operation_table.job_lookup import (
    Job,
    MessageTarget,
    explain_job,
    is_visible,
    load_records,
    resolve_job,
    search_scope,
    subscription_not_found,
)
from sprawl.broker.operations.requests.job_batches import DescribeJobBatch, JobBatchStatus
from sprawl.broker.operations.requests.subscriptions import DeliveryStatus
from sprawl.broker.subscriptions.access import may_read_history, visible_status
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.client.job_ids import HISTORY_ORIGIN_HEADER, JOB_ID_HEADER
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, progress_fields, rfc3339, rfc3339_or_none
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.transport.history_watch import HistoryWatch
from sprawl.edge.v1 import job_batch_ids, job_batches
from sprawl.edge.v1.job_attempts import describe_attempts
from sprawl.errors import Conflict, Expired, NotAllowed, NotFound, Unavailable
from sprawl.limits import EXPLAIN_SUBSCRIPTIONS_MAX, JOB_WAIT_S_MAX
from sprawl.security import rights
from sprawl.system.clock import backoff

_OPEN_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased", "unknown"})
_SUPERSEDED_STATES: Final = frozenset({"replaced", "unknown"})
_PASSED_OVER_STATES: Final = frozenset({"filtered", "skipped"})
# Without a history topic there is nothing to wait on, so the caller asks again after this time.
_UNWATCHED_WAIT_S: Final = 0.25
# A replacement that is not found within this time has been removed.
_REPLACEMENT_WAIT_S: Final = 3
_REPLACEMENT_RETRY_S: Final = (0.002, 0.25)


class _Delivery(NamedTuple):
    """A job's state in a subscription, which is None if its topic has none."""

    subscription: SubscriptionInfo | None
    status: DeliveryStatus


async def status(call: Call) -> Response:
    """Return a job's state, attempts and result, optionally once it has finished."""
    it = call.execution()
    target = MessageTarget(call.path["id"], call.query.get("topic"), call.query.get("subscription"))
    wait_s = integer(call.query, "wait_s", 0, 0, JOB_WAIT_S_MAX)
    if (batch := await job_batch_ids.find_job_batch(call, target)) is not None:
        return json_response(await _status_of_job_batch(call, batch, wait_s))
    job = await resolve_job(it, target.id, search_scope(it, target, is_status=True))
    delivery = await _select_delivery(call, job, target.subscription)
    job, delivery = await _follow_id(call, target, job, delivery)
    if wait_s:
        job, delivery = await _wait_for_end(call, target, job, delivery, wait_s)
    is_owner = await _is_own_job(call, job)
    return json_response(await _describe(call, job, delivery, is_owner=is_owner))


async def _status_of_job_batch(call: Call, batch: JobBatchStatus, wait_s: int) -> JobStatus:
    """Describe a job batch as its final job, or until there is one as a job that waits."""
    it, was_running = call.execution(), batch.ended_ns is None
    if wait_s and was_running:
        batch = await call.broker.job_batches.run(DescribeJobBatch(batch.id, wait_s), call.caller)
    if batch.final_job_id is None:
        return job_batch_ids.as_job_status(batch)
    target = MessageTarget(batch.final_job_id, None, None)
    try:
        job = await resolve_job(it, target.id, search_scope(it, target, is_status=True))
    except Expired, NotAllowed, NotFound:
        return job_batch_ids.as_job_status(batch)
    delivery = await _select_delivery(call, job, None)
    if wait_s and not was_running:
        job, delivery = await _wait_for_end(call, target, job, delivery, wait_s)
    is_owner = rights.is_admin(call.principal) or (
        is_author(call.principal, batch) and rights.may_publish(call.principal, job.topic)
    )
    document = await _describe(call, job, delivery, is_owner=is_owner)
    document["batch"] = job_batches.describe(batch)
    return document


async def _is_own_job(call: Call, job: Job) -> bool:
    """Return True if the caller may publish to the job's topic, and knows the id that it was given.

    A broker id is no proof, because it can be counted from another one. Nor is a single dead letter or
    history record, which a publisher can imitate.
    """
    if not rights.may_publish(call.principal, job.topic):
        return False
    given = call.query.get("idempotency_key", call.path["id"])
    was_found_by_id = given == call.path["id"] and parse_message_id(given) is None
    if rights.is_admin(call.principal) or (was_found_by_id and job.message is not None):
        return True
    records = [*job.records.values()]
    if job.message is None and call.path["id"] != job.id:
        # Only the broker id finds the message and all records, whichever id they have.
        it, target = call.execution(), MessageTarget(job.id, job.topic, None)
        job = await resolve_job(it, job.id, search_scope(it, target, is_status=True))
        if job.id != target.id:
            return False
        records += job.records.values()

    def is_given(known: str | None) -> bool:
        return known is not None and compare_digest(known.encode(), given.encode(errors="replace"))

    if job.message is not None:
        return is_given(job.publisher_id) or is_given(job.message.stored.get("idempotency_key"))
    claims = [one.publisher_id for some in records for one in some]
    if claims and all(map(is_given, claims)):
        return True
    if given == job.id or not is_valid_key(given):
        return False
    # The history omits a generated key, but deduplication remembers it for a while.
    matches = await call.broker.storage.search.list_matches(given, job.topic.__eq__, (job.topic,))
    return any(one.message_id == job.id for one in matches)


async def _select_delivery(call: Call, job: Job, wanted: str | None) -> _Delivery:
    """Explain the job in ``wanted``, or else in the only subscription that the caller can mean."""
    it, is_publisher = call.execution(), rights.may_publish(call.principal, job.topic)
    found = [
        one
        for one in await subscribers_of(call.broker.delivery, job.topic)
        if wanted in {None, one.name} and (is_publisher or is_visible(it, one))
    ]
    if not found and wanted is not None:
        raise subscription_not_found(wanted)
    if not found:
        return _Delivery(None, DeliveryStatus("waiting", "no subscription reads its topic yet"))
    if job.message is None:
        found = [one for one in found if one.name in job.records] or found
    found = ([one for one in found if one.config.history] or found)[:EXPLAIN_SUBSCRIPTIONS_MAX]
    deliveries = [await _explain(call, job, one) for one in found]
    handled = [one for one in deliveries if one.status.state not in _PASSED_OVER_STATES]
    if len(handled) <= 1:
        return (handled or deliveries)[0]
    names = [one.name for one, _ in handled if one is not None and is_visible(it, one)]
    listed = f" ({', '.join(names[:10])})" if names else ""
    raise Conflict(
        f"{len(handled)} subscriptions{listed} deliver job {job.id}; name one in `subscription`",
        code="ambiguous_subscription",
        members={"subscriptions": names},
    )


async def _explain(call: Call, job: Job, subscription: SubscriptionInfo) -> _Delivery:
    if subscription.config.history and not job.is_complete:
        raise incomplete_search_error()
    try:
        return _Delivery(subscription, await explain_job(call.execution(), job, subscription.name))
    except Expired, NotFound:
        # The message has just been removed, or the subscription has not added a new topic yet.
        reason = "the subscription has neither the message nor a record of it"
        return _Delivery(subscription, DeliveryStatus("unknown", reason))


async def _wait_for_end(
    call: Call, target: MessageTarget, job: Job, delivery: _Delivery, wait_s: int
) -> tuple[Job, _Delivery]:
    """Wait until the job is final and, if it was acknowledged, its history has the result."""
    loop, subscription = asyncio.get_running_loop(), delivery.subscription
    if subscription is None:
        await asyncio.sleep(_UNWATCHED_WAIT_S)
    if subscription is None or not subscription.config.history:
        return job, delivery
    it, deadline_s = call.execution(), loop.time() + wait_s
    # A publisher's id passes on to the job that replaces this one.
    follows_id = target.id == job.chosen_id
    selector = (JOB_ID_HEADER, target.id) if follows_id else (HISTORY_ORIGIN_HEADER, job.origin)
    watch, is_watched = HistoryWatch(call.context.connect, subscription.name, *selector), True
    while is_watched and loop.time() < deadline_s and not _has_ended(job, delivery):
        if not (is_watched := await watch.wait(deadline_s)):
            await asyncio.sleep(_UNWATCHED_WAIT_S)
        job = await load_records(it, job)
        job, delivery = await _follow_id(call, target, job, await _explain(call, job, subscription))
    return job, delivery


async def _follow_id(
    call: Call, target: MessageTarget, job: Job, delivery: _Delivery
) -> tuple[Job, _Delivery]:
    """Return the job that has taken over a publisher's id, if this one was replaced or is gone.

    A job counts as replaced from the append of its replacement, which a search finds only once it is
    committed. Raises Unavailable if the job keeps being replaced before its state can be read.
    """
    loop, subscription = asyncio.get_running_loop(), delivery.subscription
    if subscription is None or target.id != job.chosen_id:
        return job, delivery
    it, pauses = call.execution(), backoff(*_REPLACEMENT_RETRY_S)
    deadline_s = loop.time() + _REPLACEMENT_WAIT_S
    while delivery.status.state in _SUPERSEDED_STATES:
        previous_id = job.id
        with suppress(Expired, NotFound):
            scope = search_scope(it, target._replace(topic=job.topic), is_status=True)
            job = await resolve_job(it, target.id, scope)
            delivery = await _explain(call, job, subscription)
        state, is_late = delivery.status.state, loop.time() >= deadline_s
        if job.id == previous_id:
            if state != "replaced" or is_late:
                break
            await asyncio.sleep(next(pauses))
        elif state in _SUPERSEDED_STATES and is_late:
            raise Unavailable(f"job {target.id[:64]!r} is being replaced; retry", retry_after_s=1)
    return job, delivery


def _has_ended(job: Job, delivery: _Delivery) -> bool:
    assert delivery.subscription is not None
    if (state := delivery.status.state) != "acknowledged":
        return state not in _OPEN_STATES
    return any(entry.outcome == state for _, entry in job.history(delivery.subscription.name)[-1:])


async def _describe(call: Call, job: Job, delivery: _Delivery, *, is_owner: bool) -> JobStatus:
    principal, (subscription, found) = call.principal, delivery
    is_reader = rights.may_read(principal, job.topic)
    history, name, has_details = [], None, is_owner or is_reader
    if subscription is not None:
        history = job.history(subscription.name)
        has_details = is_owner or may_read_history(principal, subscription.name)
        if "subscription" in call.query or is_visible(call.execution(), subscription):
            name = subscription.name
    visible = visible_status(principal, call.engine, found)
    reason, _, error = (found if is_owner else visible).reason.partition(LAST_ERROR)
    recorded_error = next((entry.error for _, entry in reversed(history) if entry.error), None)
    is_acknowledged = found.state == "acknowledged"
    result = b""
    # Until the ack's record is stored, the last one can have the output of a term.
    if has_details and is_acknowledged and history and history[-1][1].outcome == "acknowledged":
        result = await read_result(call.broker.operations, history[-1][0])
    return {
        "id": job.id,
        "publisher_id": job.chosen_id if is_owner or is_reader else None,
        "topic": job.topic if job.message is None else origin_of(job.message)[1],
        "key": job.key if is_owner or is_reader else None,
        "published": rfc3339(job.published_ns),
        "subscription": name,
        "state": found.state,
        "reason": reason,
        "final": found.state not in _OPEN_STATES,
        "has_history": subscription is not None and subscription.config.history,
        "redacted": not has_details,
        "attempts": found.attempts or (history[-1][1].attempt if history else None),
        "error": (error or recorded_error) if has_details and not is_acknowledged else None,
        "until": rfc3339_or_none(found.until_ns),
        "leased_at": rfc3339_or_none(found.leased_ns),
        "blocked_by": found.blocked_by,
        "dead_letter": visible.dead_letter,
        "redriven": found.redriven,
        "stopping": found.is_stopping,
        **progress_fields(found.progress if has_details else None),
        "history": describe_attempts((entry for _, entry in history), has_details=has_details),
        "result": orjson.Fragment(result) if result else None,
        "batch": None,
    }
