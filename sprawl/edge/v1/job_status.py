"""Report one job in one subscription, and wait for its end."""

import asyncio
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final

import orjson
from msgspec import Struct
from starlette.responses import Response

from sprawl._native import parse_job_id
from sprawl.broker.explain.delivery import LAST_ERROR
from sprawl.broker.messages.history_record import error_of
from sprawl.broker.messages.lookup import (
    existing_topic_name,
    format_message_id,
    incomplete_search_error,
    parse_message_id,
)
from sprawl.broker.operation_table.job_access import (
    MessageTarget,
    is_visible,
    search_scope,
    subscription_not_found,
)
from sprawl.broker.operation_table.job_history import read_result
from sprawl.broker.operation_table.job_lookup import (
    explain_job,
    find_job_batch,
    is_publisher,
    resolve_job,
)
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.job_batches import DescribeJobBatch, JobBatchStatus
from sprawl.broker.operations.requests.subscriptions import DeliveryStatus
from sprawl.broker.search.job import Job
from sprawl.broker.subscriptions.access import may_read_history, visible_status
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, progress_fields, rfc3339, rfc3339_or_none
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.transport.history_watch import JobWait
from sprawl.edge.v1 import job_batch_ids, job_batches
from sprawl.edge.v1.job_attempts import Attempts
from sprawl.edge.v1.job_timeline import add_timeline
from sprawl.errors import Conflict, Expired, NotAllowed, NotFound, Unavailable
from sprawl.limits import EXPLAIN_SUBSCRIPTIONS_MAX, JOB_WAIT_S_MAX
from sprawl.security import rights

_RECHECK_S: Final = 0.25
OPEN_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased", "unknown"})
_PASSED_OVER_STATES: Final = frozenset({"filtered", "skipped"})
_NO_SUBSCRIPTION: Final = DeliveryStatus("waiting", "no subscription reads its topic yet")
_CONTINUED: Final = DeliveryStatus("waiting", "its consumer has published it again")
_LOOKUPS_MAX: Final = 50


class Report(Struct):
    """The result of a lookup: a job with its state, or a job batch, or both for its final job."""

    target: MessageTarget
    job: Job | None = None
    subscription: SubscriptionInfo | None = None
    status: DeliveryStatus = _NO_SUBSCRIPTION
    batch: JobBatchStatus | None = None

    @property
    def can_wait(self) -> bool:
        """Whether the job or the job batch is still running, and its end would wake a waiter."""
        job, subscription, state = self.job, self.subscription, self.status.state
        if job is None:
            return (
                self.batch is not None
                and self.batch.ended_ns is None
                and self.batch.state != "held"
            )
        if subscription is None or not subscription.config.history:
            return subscription is None
        if state != "acknowledged":
            return state in OPEN_STATES
        # The result is in the ack's record, unless that was removed or never written.
        history = job.histories.get(subscription.name)
        is_recorded = bool(history and history[-1][1].outcome == state)
        return not (is_recorded or (self.status.has_stored_history and job.is_current))


async def status(call: Call) -> Response:
    """Return a job's state, attempts and result, optionally once it has finished."""
    it, query = call.execution(), call.query
    if not call.raw_query:
        return await _respond(it, await look_up(it, MessageTarget(call.path["id"])))
    topic, subscription, key = map(query.get, ("topic", "subscription", "idempotency_key"))
    target, report = MessageTarget(call.path["id"], topic, subscription, key), None
    if wait_s := integer(query, "wait_s", 0, 0, JOB_WAIT_S_MAX):
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                report = await wait_for_end(call, target, nullcontext())
    return await _respond(it, report or await look_up(it, target))


async def _respond(it: Execution, report: Report) -> Response:
    found = await describe(it, report)
    if report.subscription is not None and not found["redacted"]:
        await add_timeline(it.broker, report.subscription.name, found)
    return json_response(found)


async def wait_for_end(
    call: Call, target: MessageTarget, limiter: AbstractAsyncContextManager[object]
) -> Report:
    """Look a job up until it cannot be waited for, or the node stops. Each lookup holds ``limiter``."""
    watches, job_id, has_rechecked = call.context.histories, target.id, False
    if (position := parse_job_id(job_id)) is not None:
        job_id = format_message_id(position)
    while True:
        with JobWait(watches, job_id) as wait:
            async with limiter:
                report = await look_up(call.execution(), target)
            if not report.can_wait or watches.is_draining:
                return report
            if not target.began_ns:
                target = target._replace(began_ns=call.view.now_ns())
            if (job := report.job) is None:
                await call.broker.job_batches.run(
                    DescribeJobBatch(target.id, JOB_WAIT_S_MAX), call.caller
                )
                continue
            if report.status.state == "unknown" and not has_rechecked:
                # A follower can briefly have a message that is removed, and no record would end the wait.
                has_rechecked = True
                await asyncio.sleep(_RECHECK_S)
                continue
            # A publisher's id passes on to the job that replaces or continues this one.
            recorded_id = target.id if target.id == job.chosen_id else job.origin
            if job_id == recorded_id:
                await wait.wait(report.subscription and report.subscription.name)
            job_id = recorded_id


async def look_up(it: Execution, target: MessageTarget) -> Report:
    """Find the job or the job batch that a request names, and its state."""
    if (batch := await find_job_batch(it, target)) is None:
        return await _look_up_job(it, target)
    report = Report(target)
    if batch.final_job_id is not None:
        with suppress(Expired, NotAllowed, NotFound):
            report = await _look_up_job(it, job_batch_ids.final_job_of(batch, it.principal))
    report.batch = batch
    return report


async def _look_up_job(it: Execution, target: MessageTarget) -> Report:
    scope, previous_id = search_scope(it, target, includes_published=True), None
    for _ in range(_LOOKUPS_MAX):
        job = await resolve_job(it, target.id, scope, began_ns=target.began_ns)
        subscription, found = await select_delivery(it, job, target.subscription)
        follows_id = target.id == job.chosen_id
        # The message can be replaced or removed between the search and the read of its state.
        is_outdated = found.state == "unknown" or (follows_id and found.state == "replaced")
        if not is_outdated or job.id == previous_id:
            history = job.histories.get(subscription.name) if subscription else None
            if (
                follows_id
                and found.state == "acknowledged"
                and history
                and history[-1][1].is_continued
            ):
                found = _CONTINUED
            return Report(target, job, subscription, found)
        previous_id = job.id
    raise Unavailable(f"job {target.id[:64]!r} is being replaced; retry", retry_after_s=1)


async def select_delivery(
    it: Execution, job: Job, wanted: str | None
) -> tuple[SubscriptionInfo | None, DeliveryStatus]:
    """Explain the job in ``wanted``, or else in the only subscription that the caller can mean."""
    found = await subscribers_of(it.broker.delivery, job.topic)
    if not rights.may_publish(it.principal, job.topic):
        found = [one for one in found if is_visible(it, one)]
    if wanted is not None and not (found := [one for one in found if one.name == wanted]):
        raise subscription_not_found(wanted)
    if len(found) <= 1:
        return (found[0], await _explain(it, job, found[0])) if found else (None, _NO_SUBSCRIPTION)
    if job.message is None:
        found = [one for one in found if job.is_known_to(one.name)] or found
    found = ([one for one in found if one.config.history] or found)[:EXPLAIN_SUBSCRIPTIONS_MAX]
    deliveries = [(one, await _explain(it, job, one)) for one in found]
    handled = [one for one in deliveries if one[1].state not in _PASSED_OVER_STATES]
    if len(handled) <= 1:
        return (handled or deliveries)[0]
    names = [one.name for one, _ in handled if is_visible(it, one)]
    listed = f" ({', '.join(names[:10])})" if names else ""
    raise Conflict(
        f"{len(handled)} subscriptions{listed} deliver job {job.id}; name one in `subscription`",
        code="ambiguous_subscription",
        members={"subscriptions": names},
    )


async def _explain(it: Execution, job: Job, subscription: SubscriptionInfo) -> DeliveryStatus:
    if subscription.config.history and not job.is_complete:
        raise incomplete_search_error()
    try:
        return await explain_job(it, job, subscription.name)
    except Expired, NotFound:
        # The message has just been removed, or the subscription has not added a new topic yet.
        reason = "the subscription has neither the message nor a record of it"
        return DeliveryStatus("unknown", reason)


async def describe(it: Execution, report: Report) -> JobStatus:
    """Return what the caller may see of a report."""
    principal, engine = it.principal, it.broker.engine
    job, subscription, found, batch = report.job, report.subscription, report.status, report.batch
    if job is None:
        assert batch is not None, "a report has one of them"
        return job_batch_ids.as_job_status(batch)
    is_owner = await is_publisher(it, job, report.target)
    is_reader, name = is_owner or rights.may_read(principal, job.topic), ""
    is_consumer = False
    if subscription is not None:
        name = subscription.name
        is_consumer = may_read_history(principal, name)
    has_details = is_owner or (is_consumer if subscription else is_reader)
    attempts = Attempts(job, name, principal, is_publisher=is_owner)
    visible = visible_status(principal, engine, found) if found.dead_letter else found
    reason, _, error = (found if is_owner else visible).reason.partition(LAST_ERROR)
    result, last_error = b"", (is_consumer and error) or attempts.last_error
    if found.state == "acknowledged":
        record, entry = history[-1] if (history := job.histories.get(name)) else (None, None)
        # Until the ack's record is stored, the last one can have the output of a term.
        if has_details and record and entry and entry.outcome == "acknowledged":
            result = bytes(entry.result)
            if record.omits_result:
                result = await read_result(it.broker, record)
        last_error = str(failure) if (failure := error_of(result)) else None
    is_named = subscription is not None and (
        report.target.subscription or is_visible(it, subscription)
    )
    progress = progress_fields(found.progress if has_details else None)
    return {
        "id": job.origin,
        "publisher_id": job.chosen_id if is_reader else None,
        "task": job.task if is_reader else None,
        "topic": job.topic if job.id == job.origin else _original_topic(it, job),
        "key": job.key if is_reader else None,
        "published": rfc3339(job.published_ns),
        "subscription": name if is_named else None,
        "state": found.state,
        "reason": reason,
        "final": found.state not in OPEN_STATES,
        "has_history": subscription is not None and subscription.config.history,
        "redacted": not has_details,
        "attempts": attempts.count(found) or None,
        "error": last_error,
        "until": rfc3339_or_none(found.until_ns),
        "leased_at": rfc3339_or_none(found.leased_ns),
        "blocked_by": found.blocked_by,
        "dead_letter": visible.dead_letter,
        "redriven": found.redriven,
        "stopping": found.is_stopping,
        "progress": progress["progress"],
        "progress_at": progress["progress_at"],
        "history": attempts.history,
        "result": orjson.Fragment(result) if result else None,
        "batch": job_batches.describe(batch) if batch else None,
    }


def _original_topic(it: Execution, copy: Job) -> str | None:
    position = parse_message_id(copy.origin)
    return position and existing_topic_name(it.broker.engine, position[0])
