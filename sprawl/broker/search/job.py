"""Assemble the records of a search into jobs. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from hmac import compare_digest
from operator import itemgetter
from typing import Final

from msgspec import Struct

from sprawl._native import may_be_generated_key, publisher_hash
from sprawl.broker.messages.history_record import HistoryRecord, decode_history
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.broker.search.job_records import JobRecord
from sprawl.broker.topics.subscribers import find_subscription
from sprawl.delivery.rpc.messages import DeliveredJob
from sprawl.delivery.state.config import DEAD_LETTER_SUFFIX, HISTORY_SUFFIX
from sprawl.delivery.state.redrive_topics import is_redrive_topic, subscription_id_of
from sprawl.delivery.subscriptions.manager import Subscriptions

History = Sequence[tuple[JobRecord, HistoryRecord]]

# Stands for the publisher of a job whose dead letters name several.
_NOBODY: Final = -1


class Job(Struct, kw_only=True):
    """A message, and the records that its subscriptions have stored about it.

    Attributes:
        id: Its broker id, in ``topic``. For a redriven copy, ``origin`` is that of the original.
        message: None if it was removed. A running attempt can outlast it.
        sources: The most reliable records of its ids and its publisher.
        copies: Its dead letters and redriven copies, by subscription.
        histories: Its history by subscription, oldest first.
        earlier: The jobs that a consumer has published again as this one, oldest first.
        found_key: An idempotency key by which the index has found it.
        is_complete: False if some records may be missing, because a node could not be searched.
        is_current: False if its newest records may not be visible yet.
    """

    id: str
    origin: str
    topic: str
    published_ns: int
    message: JobRecord | None = None
    sources: Sequence[JobRecord] = ()
    publisher_id: str | None = None
    publisher: int = 0
    copies: Mapping[str, Sequence[JobRecord]] = {}
    histories: Mapping[str, History] = {}
    earlier: Sequence[Job] = ()
    found_key: str | None = None
    is_complete: bool = True
    is_current: bool = True

    @property
    def key(self) -> str | None:
        """Its ordering key, if that is text."""
        return self.sources[0].key if self.sources else None

    @property
    def task(self) -> str | None:
        """The name of its task, if it is one."""
        return next((one.task for one in self.sources if one.task), None)

    @property
    def chosen_id(self) -> str | None:
        """The publisher's id, unless a client generated it."""
        given = self.publisher_id
        return None if given is None or may_be_generated_key(given) else given

    @property
    def is_dated(self) -> bool:
        """Whether ``published_ns`` is its append time. A dead letter has only a later one."""
        return bool(self.histories) or any(one.kind == "message" for one in self.sources)

    @property
    def is_continued(self) -> bool:
        """Whether a consumer has published it again under its id."""
        return any(history[-1][1].is_continued for history in self.histories.values())

    def is_known_to(self, subscription: str) -> bool:
        """Return whether a subscription has stored a record of it."""
        return subscription in self.histories or subscription in self.copies

    def has_key(self, given: str) -> bool:
        """Return whether it was published with this id. A broker id is no proof: it can be counted."""
        secret = given.encode(errors="replace")

        def matches(one: JobRecord) -> bool:
            known = one.publisher_id, one.idempotency_key if one.kind == "message" else None
            is_known = any(compare_digest(it.encode(), secret) for it in filter(None, known))
            return is_known or one.key_hash == publisher_hash(secret)

        claims = [one for one in self.sources if one.publisher_id or one.key_hash]
        return given == self.found_key or (bool(claims) and all(map(matches, claims)))


def oldest_first(jobs: Iterable[Job]) -> list[Job]:
    """Order the jobs that share an id, so that the last one is the one that a caller means.

    A job whose publish time is unknown follows the earlier ones of its partition, and precedes all others.
    """
    ranked: list[tuple[tuple[bool, tuple[bool, int]], Job]] = []
    newest: dict[tuple[int, int], tuple[bool, int]] = {}
    by_position = {parse_message_id(one.id) or (0, 0, 0): one for one in jobs}
    for position, job in sorted(by_position.items()):
        # The history has times in milliseconds.
        time = job.is_dated, job.published_ns // 1_000_000
        newest[position[:2]] = time = max(time, newest.get(position[:2], time))
        is_aborted = job.message is not None and job.message.hidden_by == "aborted_transaction"
        ranked.append(((not is_aborted, time), job))
    return [job for _, job in sorted(ranked, key=itemgetter(0))]


def assemble_jobs(delivery: Subscriptions, records: Iterable[JobRecord]) -> dict[str, Job]:
    """Return the jobs by broker id. A record counts only in a topic of the subscription that it names."""
    by_id: dict[str, list[JobRecord]] = {}
    for record in records:
        job_id = record.record_id if record.kind == "message" else record.origin
        by_id.setdefault(job_id, []).append(record)
    return {
        job_id: job for job_id, some in by_id.items() if (job := _assemble(delivery, job_id, some))
    }


def running_job(job_id: str, topic: str, fields: DeliveredJob) -> Job:
    """Return a job whose message was removed while a consumer had it, before it had any record."""
    append_ns, chosen_id, key, publisher, task = fields
    publisher, key_hash = (publisher, 0) if chosen_id else (0, publisher)
    times = append_ns, append_ns
    source = JobRecord(
        "message", job_id, topic, job_id, *times, chosen_id, key, key_hash=key_hash, task=task
    )
    return Job(
        id=job_id,
        origin=job_id,
        topic=topic,
        published_ns=append_ns,
        sources=[source],
        publisher_id=chosen_id,
        publisher=publisher,
    )


def without_derived(jobs: list[Job], records: Sequence[JobRecord]) -> list[Job]:
    """Drop the jobs whose messages were dead letters or history records, unless all are such.

    They carry the id of another job, and come from the consumers of such topics.
    """
    record_ids = {one.record_id for one in records if one.kind != "message"}

    def is_derived(job: Job) -> bool:
        is_in_outcomes = job.topic.endswith((HISTORY_SUFFIX, DEAD_LETTER_SUFFIX))
        return job.message is None and (is_in_outcomes or job.id in record_ids)

    return [job for job in jobs if not is_derived(job)] or jobs


def _assemble(delivery: Subscriptions, job_id: str, records: list[JobRecord]) -> Job | None:
    message, recorded, copied = None, list[JobRecord](), list[JobRecord]()
    histories: dict[str, list[tuple[JobRecord, HistoryRecord]]] = {}
    copies: dict[str, list[JobRecord]] = {}
    # A record can be stored again after an outage that outlasts the deduplication window.
    seen_keys: set[str] = set()
    if len(records) > 1:
        records.sort(key=_append_order)
    for record in records:
        if record.kind == "message":
            message = record
        elif (name := _subscription_of(delivery, record)) is None:
            continue
        elif record.kind == "copy":
            copies.setdefault(name, []).append(record)
            copied.append(record)
        elif (key := record.idempotency_key or record.record_id) not in seen_keys:
            seen_keys.add(key)
            if (entry := decode_history(record.history)) is not None:
                histories.setdefault(name, []).append((record, entry))
                recorded.append(record)
    for history in histories.values():
        if len(history) > 1:
            history.sort(key=lambda pair: pair[1].ended_at)
    if not (sources := [message] if message else recorded or copied):
        return None
    # A history record lacks the fields of a message that was removed before it could be read.
    first = next((one for one in sources if one.publisher_id), sources[0])
    is_disputed = first.kind == "copy" and any(one.publisher != first.publisher for one in sources)
    return Job(
        id=job_id,
        origin=first.origin,
        topic=first.job_topic,
        published_ns=min([one.published_ns for one in sources]),
        message=message,
        sources=sources,
        publisher_id=first.publisher_id,
        publisher=_NOBODY if is_disputed else first.publisher,
        copies=copies,
        histories=histories,
    )


def _append_order(record: JobRecord) -> tuple[int, int, str]:
    return record.append_ns, len(record.record_id), record.record_id


def _subscription_of(delivery: Subscriptions, record: JobRecord) -> str | None:
    if record.kind == "copy" and is_redrive_topic(record.topic):
        number = subscription_id_of(record.topic)
        owner = delivery.table.find(number) or delivery.registry.get(number)
        return None if owner is None else owner.name
    if not (name := record.subscription) or (found := find_subscription(delivery, name)) is None:
        return None
    if record.kind == "history":
        return name if record.topic == name + HISTORY_SUFFIX else None
    return name if record.topic in (found.config.dead_letter, name + DEAD_LETTER_SUFFIX) else None
