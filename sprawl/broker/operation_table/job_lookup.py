"""Find the job that an id in a request refers to. Every request about one job starts here.

An id is a broker id, an SQS ``MessageId`` or a publisher's id. It stays valid after the message is
removed, for as long as the job runs, or its dead letter, redriven copy or history record is stored.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import Final

from sprawl._native import may_be_generated_key, parse_job_id, publisher_hash, slot_of
from sprawl.broker.job_batches.access import is_author
from sprawl.broker.messages.lookup import (
    NoRecordError,
    SearchScope,
    existing_topic_name,
    format_message_id,
    incomplete_search_error,
    is_valid_key,
    message_not_found,
    parse_message_id,
    require_readable,
    require_readable_topic,
)
from sprawl.broker.operation_table.job_access import (
    MessageTarget,
    may_see,
    names_caller,
    search_scope,
)
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.job_batches import JobBatchStatus
from sprawl.broker.operations.requests.subscriptions import (
    DeliveryStatus,
    ExplainDelivery,
    JobEvidence,
)
from sprawl.broker.search.cluster_search import needs_scan
from sprawl.broker.search.job import Job, assemble_jobs, oldest_first, running_job, without_derived
from sprawl.broker.search.job_records import JobRecords
from sprawl.broker.topics.subscribers import (
    find_subscription,
    subscriber_ids,
    subscribers_by_id,
    subscribers_of,
)
from sprawl.delivery.rpc.messages import DeliveredJob
from sprawl.delivery.state.config import history_topic
from sprawl.errors import Conflict, Expired, NotAllowed, NotFound, Unavailable
from sprawl.security import rights
from sprawl.system.clock import SECOND_NS

_LISTED_MAX: Final = 10
# The time that a consumer may take to acknowledge a job that it has published again.
_MOVE_NS: Final = 2 * SECOND_NS
_OUTCOME_BY_STATE: Final = {
    "acknowledged": "acknowledged",
    "cancelled": "cancelled",
    "dead_lettered": "dead",
}


async def resolve_job(
    it: Execution, job_id: str, scope: SearchScope, *, is_change: bool = False, began_ns: int = 0
) -> Job:
    """Return the newest job with an id. ``began_ns`` is as in a ``MessageTarget``.

    Raises Conflict if the id has jobs in several topics, or if a scan of the cloud tier has reached
    its time limit. Raises Unavailable if the search was incomplete and found nothing, or
    ``is_change``. Otherwise raises as ``find_message`` does.
    """
    if (position := parse_job_id(job_id)) is not None:
        topic = existing_topic_name(it.broker.engine, position[0])
        if topic and (
            job := await _find_by_broker_id(it, format_message_id(position), topic, scope)
        ):
            return job
    if not is_valid_key(job_id):
        raise message_not_found(job_id)
    return await _find_by_publisher_id(it, job_id, scope, began_ns, is_change=is_change)


async def find_job_batch(it: Execution, target: MessageTarget) -> JobBatchStatus | None:
    """Return the job batch that a request names. A topic or a subscription selects a job instead.

    Raises Conflict if the caller may also see a job with that id.
    """
    if target.topic is not None or target.subscription is not None or it.caller is None:
        return None
    if (batch := await it.broker.job_batches.find(target.id, it.caller)) is None:
        return None
    with suppress(Expired, NotAllowed, NotFound):
        scope = search_scope(it, target, includes_published=True)
        job = await resolve_job(it, target.id, scope, began_ns=target.began_ns)
        # Any publisher can submit an empty job batch for a subscription, so that must not block a job.
        is_foreign = not (batch.has_jobs or is_author(it.principal, batch))
        if (is_foreign and job.id != batch.final_job_id) or (
            job.published_ns <= target.began_ns < batch.created_ns
        ):
            return None
        if not (batch.created_ns <= target.began_ns < job.published_ns) and (
            job.id != batch.final_job_id
        ):
            problem = "a job and a job batch; name the job's topic, or use /v1/job-batches"
            raise _ambiguous(target.id, problem, [(job.id, job.topic)])
    return batch


async def is_publisher(it: Execution, job: Job, target: MessageTarget) -> bool:
    """Return True if the caller has published a job, as its records or the request's key show."""
    if rights.is_admin(principal := it.principal):
        return True
    if not rights.may_publish(principal, job.topic):
        return False
    if target.is_own:
        return True
    if job.publisher:
        return names_caller(principal, job)
    key = target.idempotency_key or target.id
    if job.has_key(key):
        return True
    if key != target.id and parse_job_id(key) is None:
        # An older history record omits a generated key, but the index remembers it for a while.
        scope = SearchScope(job.topic, (job.topic,), job.topic.__eq__)
        with suppress(Expired, NotFound):
            found = await resolve_job(it, key, scope)
            return found.id == job.id and found.has_key(key)
    return False


async def load_records(it: Execution, job: Job) -> None:
    """Replace a job's dead letters, copies and history with the current ones."""
    topic_id, _, _ = parse_message_id(job.origin) or (0, 0, 0)
    if (topic := existing_topic_name(it.broker.engine, topic_id)) is not None:
        found = await _load_job(it, job.origin, topic)
        if found is not None:
            job.copies, job.histories = found.copies, found.histories
            job.is_complete, job.is_current = found.is_complete, found.is_current


async def explain_job(it: Execution, job: Job, subscription: str) -> DeliveryStatus:
    """Return a job's state in a subscription, whatever the caller's rights. Raises SprawlError.

    If the job's history is older than that state, this reloads it.
    """
    evidence = None
    last = history[-1][1] if (history := job.histories.get(subscription)) else None
    if job.is_known_to(subscription):
        outcome = () if last is None else (last.outcome, last.redriven)
        evidence = JobEvidence(job.published_ns, *outcome)
    # A copy stands for its job, unless the original's topic is gone.
    message_id = job.origin if evidence else job.id
    broker = it.broker
    if (live := broker.delivery.table.by_name.get(subscription)) and broker.operations.leads(
        live.slot
    ):
        status = await broker.explainer_of(live).explain(message_id, evidence)
    else:
        status = await broker.operations.run(ExplainDelivery(subscription, message_id, evidence))
    if (outcome_name := _OUTCOME_BY_STATE.get(status.state)) is not None:
        is_stale = last is None or last.outcome != outcome_name
    else:
        ended_count = (status.attempts or 0) - (status.state == "leased")
        is_recorded = last is not None and last.outcome in {"failed", "expired"}
        is_stale = ended_count > (last.attempt if last and is_recorded else 0)
    # A job can end twice in the same way, or without a record.
    is_stale |= status.follows_seek or (status.redriven and status.state == "dead_lettered")
    is_stale |= status.state in {"skipped", "replaced"}
    found = find_subscription(it.broker.delivery, subscription) if is_stale else None
    if found is not None and found.config.history:
        await load_records(it, job)
        newest = job.histories[subscription][-1][1] if subscription in job.histories else None
        if status.state == "skipped" and newest != last:
            # The state of a removed message follows from its records.
            return await explain_job(it, job, subscription)
    return status


async def _find_by_broker_id(
    it: Execution, message_id: str, topic: str, scope: SearchScope
) -> Job | None:
    """Return None if the topic has never had such a message, because the id may be a publisher's."""
    engine, read = it.broker.engine, it.broker.storage.search.read
    is_in_scope = scope.includes(topic)
    try:
        if not is_in_scope:
            # A consumer may also ask about its subscription's dead letters and redriven copies.
            require_readable_topic(it.principal, topic, message_id)
            if scope.topic not in {None, topic}:
                return None
            if not rights.may_read(it.principal, topic):
                require_readable(engine, it.principal, await read(message_id))
        if (job := await _load_job(it, message_id, topic)) is None:
            await read(message_id)
            job = await _load_job(it, message_id, topic)
    except Expired, NoRecordError:
        if not rights.may_read(it.principal, topic) and not is_in_scope:
            raise
        if (job := await _load_removed_job(it, message_id, topic)) is None:
            raise
    except NotFound:
        return None
    if job is None or (is_in_scope and not may_see(it.principal, job)):
        return None
    if job.origin != job.id:
        await load_records(it, job)
    return job


async def _load_job(it: Execution, message_id: str, topic: str) -> Job | None:
    """Return the job with a broker id, or None. Raises Unavailable unless a miss is certain."""
    search, job, patterns = it.broker.storage.search, None, (topic,)

    def job_in(found: JobRecords) -> Job | None:
        if (job := assemble_jobs(it.broker.delivery, found.records).get(message_id)) is not None:
            job.is_complete, job.is_current = found.is_complete, found.is_current
        return job

    if not search.is_local:
        # The leaders of its partition and its histories have all that a stored message needs.
        subscribers = await subscribers_of(it.broker.delivery, topic)
        histories = [history_topic(one.name) for one in subscribers if one.config.history]
        slots = {slot_of(topic, (parse_message_id(message_id) or (0, 0))[1])}
        for name in histories:
            _, count = it.broker.engine.topic_id_and_partitions(name) or (0, 1)
            slots.update(slot_of(name, number) for number in range(count))
        job = job_in(found := await search.find_records(message_id, patterns, slots=slots))
        if job is not None and job.message is None and len(job.histories) < len(subscribers):
            job = None
    if job is None:
        job = job_in(found := await search.find_records(message_id, patterns))
    published_ns = job.published_ns if job is not None and job.is_dated else 0
    if needs_scan(found, published_ns):
        job = job_in(found := await search.find_records(message_id, patterns, published_ns))
    if job is None and not (found.is_complete and found.is_current):
        raise incomplete_search_error()
    return job


async def _load_removed_job(it: Execution, message_id: str, topic: str) -> Job | None:
    """Like ``_load_job``, once the subscriptions have stored the history that they have queued.

    It also finds a job without a record, if a consumer still has it.
    """
    subscribers, fields = await subscribers_of(it.broker.delivery, topic), None
    # Only a subscription with a history remembers a job's publisher.
    is_reader = rights.may_read(it.principal, topic)
    names = [one.name for one in subscribers if one.config.history]
    names += [one.name for one in subscribers if is_reader and not one.config.history]
    for name in names[:_LISTED_MAX]:
        with suppress(Expired, NotFound):
            status = await it.broker.operations.run(ExplainDelivery(name, message_id))
            if status.job is not None:
                fields = status.job
            elif fields is None and is_reader and status.state == "leased":
                fields = DeliveredJob(status.leased_ns or it.broker.view.now_ns(), None, None, 0)
    job = await _load_job(it, message_id, topic)
    return job or (fields and running_job(message_id, topic, fields))


async def _find_by_publisher_id(
    it: Execution, job_id: str, scope: SearchScope, began_ns: int, *, is_change: bool
) -> Job:
    find = partial(it.broker.storage.search.find_records, job_id, scope.patterns)
    published_ns = None
    jobs = _visible_jobs(it, found := await find(), scope)
    if (caller := it.principal) and not all(may_see(caller, one) for one in found.records):
        # A search stops at the newest job of each partition, which can hide the caller's.
        find = partial(find, publisher=publisher_hash(caller.name.encode()))
        jobs = _visible_jobs(it, found := await find(), scope)
    # A change cannot be undone, so it must rule out an older job in another topic.
    since_ns = jobs[-1].published_ns if jobs and jobs[-1].is_dated and not is_change else 0
    if found.unindexed_until_ns and needs_scan(found, since_ns):
        published_ns = since_ns
        jobs = _visible_jobs(it, found := await find(published_ns), scope)
    removed = _unrecorded_messages(job_id, found, jobs, scope) if found.removed else []
    if removed:
        newest = (jobs[-1].id, jobs[-1].published_ns) if jobs else None
        found = await find(published_ns, confirms_removed=True, newest=newest)
        jobs, removed = _visible_jobs(it, found, scope), []
        for one in _unrecorded_messages(job_id, found, jobs, scope)[-_LISTED_MAX:]:
            if (job := await _load_removed_job(it, *one)) is None:
                removed.append(one)
            elif may_see(it.principal, job):
                job.found_key = job_id
                jobs = oldest_first([*jobs, job])
    if jobs and jobs[-1].found_key is None and not await _complete(it, jobs, job_id):
        jobs.pop()
    is_certain = found.is_complete and found.is_current
    if (not jobs and not is_certain) or (is_change and not (is_certain and found.has_all_leaders)):
        raise incomplete_search_error()
    if len(jobs) == 1 and not removed:
        return jobs[0]
    distinct = [one for one, later in pairwise(jobs) if not await _continues(it, one, later)]
    distinct += jobs[-1:]
    topics = {one.topic for one in distinct}
    earlier = topics & {one.topic for one in jobs if one.published_ns <= began_ns}
    if len(earlier) == 1 < len(topics):
        # The other topics have got the id during a wait.
        scope = SearchScope(topic := earlier.pop(), (topic,), topic.__eq__)
        return await _find_by_publisher_id(it, job_id, scope, 0, is_change=is_change)
    return _choose(it, job_id, jobs, distinct, removed)


async def _continues(it: Execution, job: Job, later: Job) -> bool:
    """Return True if ``later`` takes a job's place. A consumer publishes a retry before its ack."""
    if job.topic == later.topic or job.is_continued:
        return True
    if later.message is not None and later.message.idempotency_key == later.publisher_id:
        return False
    later_readers = subscriber_ids(it.broker.delivery, later.topic)
    may_be_moving = False
    for number, one in islice(
        subscribers_by_id(it.broker.delivery, job.topic).items(), _LISTED_MAX
    ):
        with suppress(Expired, NotFound):
            status = await explain_job(it, job, one.name)
            is_started = status.attempts and status.state not in _OUTCOME_BY_STATE
            if job.is_continued or (is_started and number in later_readers):
                return True
            may_be_moving |= status.state == "leased"
    if may_be_moving and it.broker.view.now_ns() < later.published_ns + _MOVE_NS:
        raise Unavailable(f"job {job.id} may be moving to another topic; retry", retry_after_s=1)
    return False


def _visible_jobs(it: Execution, found: JobRecords, scope: SearchScope) -> list[Job]:
    """Return the jobs that the caller may see, oldest first."""
    jobs = list(assemble_jobs(it.broker.delivery, found.records).values())
    if len(jobs) > 1:
        jobs = oldest_first(without_derived(jobs, found.records))
    for job in jobs:
        job.is_complete, job.is_current = found.is_complete, found.is_current
    return [one for one in jobs if scope.includes(one.topic) and may_see(it.principal, one)]


async def _complete(it: Execution, jobs: list[Job], job_id: str) -> bool:
    """Add the records that the newest job has under its other ids. Return False if it is an imitation."""
    job = jobs[-1]
    if job.is_dated:
        if job.publisher_id != job_id or may_be_generated_key(job_id):
            await load_records(it, job)
        return True
    full = await _load_job(it, job.id, job.topic) or job
    jobs[-1] = full
    # A scan of the cloud tier skips settled messages, so a stored one may have this id after all.
    is_genuine = full.has_key(job_id) if full.message else full.publisher_id == job.publisher_id
    return is_genuine and may_see(it.principal, full)


def _unrecorded_messages(
    job_id: str, found: JobRecords, jobs: list[Job], scope: SearchScope
) -> list[tuple[str, str]]:
    """Return the removed messages that have left no record, and may be newer or in another topic."""
    recorded = {one.origin for one in found.records}
    removed = [one for one in found.removed if one[0] not in recorded and scope.includes(one[1])]
    if not jobs or not removed:
        return removed
    newest = jobs[-1]
    position = parse_message_id(newest.id) or (0, 0, 0)
    # The messages that share a job id header pass through several topics.
    has_moved = newest.message is not None and newest.message.idempotency_key != job_id
    has_records = bool(newest.histories or newest.copies)

    def matters(message_id: str, topic: str) -> bool:
        other = parse_message_id(message_id) or (0, 0, 0)
        if other[:2] == position[:2]:
            return other > position
        # A job that has not ended has no result that could be mistaken for a newer job's.
        return has_records if topic == newest.topic else not has_moved

    return [one for one in removed if matters(*one)]


def _choose(
    it: Execution, job_id: str, jobs: list[Job], distinct: list[Job], removed: list[tuple[str, str]]
) -> Job:
    """Return the newest job, unless the id is ambiguous or its newest message has left no record."""
    # A mere publisher must not learn of the ids that others have used.
    matches = {topic: one for one, topic in removed if rights.may_read(it.principal, topic)}
    matches |= {one.topic: one.id for one in distinct}
    if len(matches) > 1:
        topics = ", ".join(sorted(matches)[:_LISTED_MAX])
        problem = f"jobs in {len(matches)} topics ({topics}); name the topic or the subscription"
        raise _ambiguous(
            job_id, problem, [(one, topic) for topic, one in reversed(matches.items())]
        )
    if not matches:
        raise message_not_found(job_id)
    if not jobs or any(topic == jobs[-1].topic for _, topic in removed):
        raise Expired(f"message {job_id[:64]!r} has expired", code="message_expired")
    newest = first = len(jobs) - 1
    while first and jobs[first - 1].is_continued:
        first -= 1
    jobs[newest].earlier = jobs[first:newest]
    return jobs[newest]


def _ambiguous(job_id: str, problem: str, matches: Iterable[tuple[str, str]]) -> Conflict:
    listed = [{"id": one, "topic": topic} for one, topic in matches][:_LISTED_MAX]
    detail = f"id {job_id[:64]!r} matches {problem}"
    return Conflict(detail, code="ambiguous_message_id", members={"matches": listed})
