"""Find the job that an id in a request refers to, and its state in a subscription.

An id is a broker id or a publisher's id. It stays valid after the message is removed, for as long as
a dead letter, a redriven copy or a history record of the job is stored.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from sprawl._native import may_be_generated_key
from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.explain.message import find_subscription
from sprawl.broker.messages.history_record import HistoryRecord, decode_history
from sprawl.broker.messages.lookup import (
    FoundMessage,
    SearchScope,
    await_message,
    existing_topic_name,
    find_message,
    incomplete_search_error,
    is_valid_key,
    parse_message_id,
)
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.subscriptions import (
    DeliveryStatus,
    ExplainDelivery,
    JobEvidence,
)
from sprawl.broker.search.cloud_scan import CLOCK_SKEW_NS
from sprawl.broker.search.job_records import JobRecord, JobRecords, origin_topic, publisher_id_of
from sprawl.broker.topics.lookup import find_topic
from sprawl.broker.topics.names import check_topic_name, reads_topic, subscribed_names
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import (
    DEAD_LETTER_SUFFIX,
    HISTORY_SUFFIX,
    check_name,
    history_topic,
)
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.errors import Expired, NotFound, Unavailable
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType


class MessageTarget(NamedTuple):
    """A message's id as a client gave it, with the topic or subscription that it named."""

    id: str
    topic: str | None
    subscription: str | None


class Job(Struct, frozen=True, kw_only=True):
    """A message, and the records that its subscriptions have stored about it.

    Attributes:
        id: Its broker id, in ``topic``. For a redriven copy, ``origin`` is that of the original.
        message: None if it was removed.
        published_ns: Its append time or, if that is no longer known, a later time.
        records: By subscription, oldest first.
        is_complete: False if some records may be missing, because a node could not be searched.
    """

    id: str
    origin: str
    topic: str
    published_ns: int
    message: FoundMessage | None = None
    publisher_id: str | None = None
    key: str | None = None
    records: Mapping[str, Sequence[JobRecord]] = {}
    is_complete: bool = True

    @property
    def chosen_id(self) -> str | None:
        """The publisher's id, unless a client generated it."""
        given = self.publisher_id
        return None if given is None or may_be_generated_key(given) else given

    @property
    def is_dated(self) -> bool:
        """Whether ``published_ns`` is its append time. A dead letter does not have that."""
        kinds = {one.kind for some in self.records.values() for one in some}
        return self.message is not None or "history" in kinds

    def history(self, subscription: str) -> list[tuple[JobRecord, HistoryRecord]]:
        """Return its history in a subscription, oldest first."""
        found = (one for one in self.records.get(subscription, ()) if one.kind == "history")
        # A record can be stored again after an outage that outlasts the deduplication window.
        unique: dict[str, JobRecord] = {}
        for record in found:
            unique.setdefault(record.idempotency_key or record.record_id, record)
        decoded = ((one, decode_history(one.history)) for one in unique.values())
        pairs = [(one, entry) for one, entry in decoded if entry is not None]
        return sorted(pairs, key=lambda pair: pair[1].ended_at)


def search_scope(it: Execution, target: MessageTarget, *, is_status: bool = False) -> SearchScope:
    """Return the topics in which to search. Raises InvalidRequest, NotAllowed or NotFound.

    With ``is_status``, the right to publish to a topic is enough.
    """
    principal, config = it.principal, None
    _, topic, subscription = target

    def is_publisher(name: str) -> bool:
        return is_status and rights.may_publish(principal, name)

    patterns: tuple[str, ...] = (">",)
    operations = (AclOperation.READ, AclOperation.WRITE)[: 1 + is_status]
    if not (
        principal is None
        or principal.admin
        or any(rights.has_any_acl(principal, ResourceType.TOPIC, one) for one in operations)
    ):
        patterns = principal.read + principal.publish * is_status
    if subscription is not None:
        check_name(subscription)
        found = find_subscription(it.broker.delivery, subscription)
        if found is not None and (
            is_visible(it, found) or any(map(is_publisher, found.config.topics))
        ):
            config, patterns = found.config, found.config.topics
        elif parse_message_id(target.id) is None:
            raise subscription_not_found(subscription)
    if topic is not None:
        if not is_publisher(check_topic_name(topic)):
            rights.require_read(principal, topic)
        patterns = (topic,)

    def includes(name: str) -> bool:
        is_read = config is None or reads_topic(config, subscribed_names(name))
        is_allowed = rights.may_read(principal, name) or is_publisher(name)
        return is_read and topic in {None, name} and is_allowed

    return SearchScope(topic, patterns, includes)


def is_visible(it: Execution, subscription: SubscriptionInfo) -> bool:
    """Return True if the caller may know of a subscription."""
    name, topics = subscription.name, subscription.config.topics
    return rights.may_describe_subscription(it.principal, name, topics)


def subscription_not_found(name: str) -> NotFound:
    """Return the error for a subscription that is missing, hidden or on other topics."""
    detail = f"subscription {name} does not exist or does not read this message's topic"
    return NotFound(detail, code="subscription_not_found")


async def resolve_job(it: Execution, job_id: str, scope: SearchScope) -> Job:
    """Return the newest job with an id. Raises as ``find_message`` does if it has no record."""
    position = parse_message_id(job_id)
    job = None if position else await find_job_by_records(it, job_id, scope)
    if job is None:
        try:
            job = _job_of_message(await _find_message(it, job_id, scope))
        except Expired, NotFound:
            if not position or (job := await find_job_by_records(it, job_id, scope)) is None:
                raise
            return job
    elif job.chosen_id == job_id:
        return job
    # The history has only the broker id and the id that the publisher chose.
    subscribers = await subscribers_of(it.broker.delivery, job.topic)
    return await load_records(it, job) if any(one.config.history for one in subscribers) else job


async def load_records(it: Execution, job: Job) -> Job:
    """Return a job with its current records."""
    if (topic := _topic_of(it, job.origin)) is None:
        return job
    found = await it.broker.storage.search.find_job_records(job.origin, (topic,), job.published_ns)
    records = await _by_subscription(it, (one for one in found.records if one.origin == job.origin))
    return replace(job, records=records, is_complete=found.is_complete)


async def find_job_by_records(it: Execution, job_id: str, scope: SearchScope) -> Job | None:
    """Return the newest job that has a stored record with an id, or None.

    Raises Unavailable if a slot that could not be searched may have one, and Conflict if a scan of
    the cloud tier has reached its time limit.
    """
    if not is_valid_key(job_id):
        return None
    search = partial(it.broker.storage.search.find_job_records, job_id, scope.patterns)
    job = await _newest_job(it, found := await search(), scope)
    published_ns = job.published_ns if job is not None and job.is_dated else 0
    if max(0, published_ns - CLOCK_SKEW_NS) < found.unindexed_until_ns:
        job = await _newest_job(it, found := await search(published_ns), scope)
    # After a miss, the search for a publisher's message reports an unavailable slot itself.
    if job is None and not (found.is_complete and found.is_current) and _topic_of(it, job_id):
        raise incomplete_search_error()
    return job


async def _newest_job(it: Execution, found: JobRecords, scope: SearchScope) -> Job | None:
    by_origin: defaultdict[str, list[JobRecord]] = defaultdict(list)
    for record in found.records:
        by_origin[record.origin].append(record)
    jobs = []
    for origin, some in by_origin.items():
        topic = origin_topic(it.broker.engine, some[0])
        if topic is None or not scope.includes(topic):
            continue
        records = await _by_subscription(it, some)
        if messages := [message for one in some if (message := one.as_message())]:
            jobs.append(replace(_job_of_message(messages[0]), records=records))
        elif records:
            jobs.append(_removed_job(origin, topic, records))
    return replace(max(jobs, key=_rank), is_complete=found.is_complete) if jobs else None


async def explain_job(it: Execution, job: Job, subscription: str) -> DeliveryStatus:
    """Return a job's state in a subscription, whatever the caller's rights. Raises SprawlError."""
    evidence = None
    if (records := job.records.get(subscription)) and job.id == job.origin:
        evidence = JobEvidence(min(one.published_ns for one in records))
        for _, last in job.history(subscription)[-1:]:
            evidence = evidence._replace(outcome=last.outcome, is_redriven=last.redriven)
    return await it.broker.operations.run(ExplainDelivery(subscription, job.id, evidence))


def _topic_of(it: Execution, job_id: str) -> str | None:
    """Return the topic that a broker id names, or None for another id or a deleted topic."""
    position = parse_message_id(job_id)
    return existing_topic_name(it.broker.engine, position[0]) if position else None


async def _find_message(it: Execution, job_id: str, scope: SearchScope) -> FoundMessage:
    engine, topic = it.broker.engine, _topic_of(it, job_id)
    # The scope can include topics that the caller may only publish to.
    reader = None if topic is not None and scope.includes(topic) else it.principal
    search = partial(it.broker.storage.search.find_newest, patterns=scope.patterns)
    find = partial(find_message, engine, it.broker.disk_waits, job_id, reader, search, scope)
    return await find_on_any_node(it, job_id, scope, partial(find, includes_uncommitted=True))


async def find_on_any_node(
    it: Execution, job_id: str, scope: SearchScope, find: Callable[[], Awaitable[FoundMessage]]
) -> FoundMessage:
    """Run a local lookup, or ask the leader if this node does not store a broker id's partition."""
    engine, topic = it.broker.engine, _topic_of(it, job_id)
    try:
        return await await_message(engine, find)
    except Unavailable as error:
        # A request is routed by the id in its path, which for a final job is that of its job batch.
        position = parse_message_id(job_id)
        is_remote = error.code == "no_leader"
        if not (is_remote and position and topic is not None and scope.includes(topic)):
            raise
    slot = find_topic(engine, topic)["partitions"][position[1]]["slot"]
    return await it.broker.storage.search.find_at_leader(job_id, slot)


def _job_of_message(found: FoundMessage) -> Job:
    key = found.stored["key"]
    return Job(
        id=found.message_id,
        origin=origin_of(found)[0],
        topic=found.stored["topic"],
        published_ns=found.stored["append_ns"],
        message=found,
        publisher_id=publisher_id_of(found),
        key=key if isinstance(key, str) else None,
    )


def _removed_job(origin: str, topic: str, records: Mapping[str, Sequence[JobRecord]]) -> Job:
    every = [one for some in records.values() for one in some]
    return Job(
        id=origin,
        origin=origin,
        topic=topic,
        published_ns=min(one.published_ns for one in every),
        publisher_id=next((one.publisher_id for one in every if one.publisher_id), None),
        key=every[0].key,
        records=records,
    )


def _rank(job: Job) -> tuple[bool, bool, int, tuple[int, ...]]:
    """Order the jobs that share an id, so that the last one is the one that a caller means.

    A consumer of a history or dead-letter topic gets messages that carry the ids of other jobs. A dead
    letter does not say when its job was published, so it must not hide a job that does.
    """
    is_derived = job.message is None and job.topic.endswith((HISTORY_SUFFIX, DEAD_LETTER_SUFFIX))
    # The history has times in milliseconds.
    return (
        not is_derived,
        job.is_dated,
        job.published_ns // 1_000_000,
        parse_message_id(job.id) or (),
    )


async def _by_subscription(
    it: Execution, records: Iterable[JobRecord]
) -> dict[str, list[JobRecord]]:
    """Group the records that are in a topic of the subscription that they name. Drop the others."""
    delivery, grouped = it.broker.delivery, defaultdict[str, list[JobRecord]](list)
    for record in sorted(records, key=lambda one: (one.append_ns, parse_message_id(one.record_id))):
        if is_redrive_topic(record.topic):
            owner = next(iter(await subscribers_of(delivery, record.topic)), None)
        elif (name := record.subscription) and (owner := find_subscription(delivery, name)):
            topics = owner.config.dead_letter, name + DEAD_LETTER_SUFFIX
            if record.topic not in ((history_topic(name),) if record.history else topics):
                continue
        else:
            continue
        if owner is not None:
            grouped[owner.name].append(record)
    return dict(grouped)
