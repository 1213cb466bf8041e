"""The transitions of a transactional id, without I/O or clocks.

    Empty, CompleteCommit, CompleteAbort ──► Ongoing ──► PrepareCommit ──► CompleteCommit
                                                    └──► PrepareAbort ───► CompleteAbort

A transition returns the next record, returns the same object for a repeated request, or raises
``TransactionRejected``. The driver must:

- make a record durable before it responds or sends markers;
- call ``complete`` only after all markers are durable;
- confirm that it is still the coordinator before it reports a result without a write.

A record keeps the producer's previous epoch until the next transaction begins, so that a client can
repeat EndTxn or InitProducerId. EndTxn needs only the producer id and epoch, so another process can
commit, as Flink does after a restart.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from sprawl.delivery.transactions.records import (
    Marker,
    Producer,
    TopicPartition,
    TransactionRecord,
    Writer,
)
from sprawl.limits import (
    HTTP_TRANSACTION_ABORTED_RETENTION_S,
    TRANSACTION_GROUPS_MAX,
    TRANSACTION_PARTITIONS_MAX,
)
from sprawl.system.clock import SECOND_NS

EPOCH_MAX: Final = 2**15 - 2
"""The last epoch that a producer gets. The one after it is reserved for markers."""

Reason = Literal[
    "concurrent_transactions",
    "invalid_producer_id_mapping",
    "invalid_txn_state",
    "policy_violation",
    "producer_fenced",
    "transaction_abortable",
    "transactional_id_authorization_failed",
]
"""Why a request was rejected: the name of a Kafka error code."""

NewProducerId = Callable[[], int]


class HttpSummary(NamedTuple):
    """The data that an HTTP transaction stores with its decision.

    ``partitions`` may name the only ones that it has sent batches to. The others get no marker.
    """

    receipt: bytes
    requests_count: int
    partitions: tuple[TopicPartition, ...] | None


class TransactionRejected(Exception):
    """A request had no effect. Only after ``concurrent_transactions`` can a retry succeed."""

    def __init__(self, reason: Reason, detail: str) -> None:
        super().__init__(detail)
        self.reason: Final = reason
        self.detail: Final = detail


def init_producer(
    record: TransactionRecord | None,
    fresh: TransactionRecord,
    expected: Producer | None,
    new_producer_id: NewProducerId,
) -> TransactionRecord:
    """Give a producer a new epoch. ``fresh`` is the record that an unused id would get.

    ``expected`` is the identity of a running producer that recovers from an error. An ongoing
    transaction is aborted first; the result is then ending, and the driver repeats the call.
    """
    if record is None:
        return fresh
    if expected not in (None, record.producer, record.previous_producer):
        raise _fenced(record)
    if record.state == "Ongoing":
        return abort(record, fresh.updated_ns, new_producer_id, is_fencing=expected is None)
    _require_not_ending(record)
    if expected is not None and expected == record.previous_producer and record.state == "Empty":
        return record
    producer = _next_epoch(record.producer, new_producer_id)
    return replace(fresh, producer=producer, previous_producer=expected)


def add_participants(
    record: TransactionRecord | None,
    producer: Producer,
    partitions: Iterable[TopicPartition],
    groups: Iterable[str],
    now_ns: int,
    writer: Writer | None = None,
) -> TransactionRecord:
    """Add partitions and consumer groups to the producer's transaction, and begin it if needed."""
    record = _require_producer(record, producer)
    _require_not_ending(record)
    all_partitions = tuple(dict.fromkeys((*record.partitions, *partitions)))
    all_groups = tuple(dict.fromkeys((*record.groups, *groups)))
    if len(all_partitions) == len(record.partitions) and len(all_groups) == len(record.groups):
        return record
    if len(all_partitions) > TRANSACTION_PARTITIONS_MAX or len(all_groups) > TRANSACTION_GROUPS_MAX:
        raise TransactionRejected(
            "policy_violation",
            f"a transaction has at most {TRANSACTION_PARTITIONS_MAX} partitions and "
            f"{TRANSACTION_GROUPS_MAX} consumer groups",
        )
    later_topics = record.later_topics
    if record.state == "Ongoing":
        added = {one.topic_id for one in all_partitions[len(record.partitions) :]}
        added.difference_update(one.topic_id for one in record.partitions)
        later_topics += tuple((topic_id, now_ns) for topic_id in sorted(added))
    return replace(
        record,
        state="Ongoing",
        started_ns=record.started_ns if record.state == "Ongoing" else now_ns,
        updated_ns=now_ns,
        partitions=all_partitions,
        groups=all_groups,
        writer=writer,
        later_topics=later_topics,
        previous_producer=None,
    )


def verify_participants(
    record: TransactionRecord | None,
    producer: Producer,
    partitions: Iterable[TopicPartition],
    groups: Iterable[str],
) -> TransactionRecord:
    """Check that the producer's ongoing transaction includes the partitions and groups."""
    record = _require_producer(record, producer)
    is_included = set(record.partitions).issuperset(partitions) and set(record.groups) >= {*groups}
    # A request that waited here for the markers could slip into the next transaction.
    if record.state != "Ongoing" or not is_included:
        detail = "the partition or group is not part of an ongoing transaction"
        raise TransactionRejected("transaction_abortable", detail)
    return record


def end_transaction(
    record: TransactionRecord | None,
    producer: Producer,
    now_ns: int,
    new_producer_id: NewProducerId,
    *,
    is_commit: bool,
    bumps_epoch: bool,
    summary: HttpSummary | None = None,
) -> TransactionRecord:
    """Commit or abort a transaction. ``bumps_epoch`` selects transaction version 2."""
    # A process that resumes another's transaction may repeat its commit in the older version.
    if (
        record is not None
        and producer == record.previous_producer
        and record.state != "Empty"
        and (bumps_epoch or (is_commit and record.is_committed))
    ):
        return _require_decision(record, is_commit=is_commit)
    record = _require_producer(record, producer)
    if record.state != "Ongoing":
        if not bumps_epoch and record.state != "Empty":
            return _require_decision(record, is_commit=is_commit)
        _require_not_ending(record)
        # In version 2, a client cannot know whether its failed Produce began a transaction.
        if is_commit or not bumps_epoch:
            raise TransactionRejected("invalid_txn_state", "no transaction is ongoing")
        record = replace(record, started_ns=now_ns)
    ended = replace(
        record,
        state="PrepareCommit" if is_commit else "PrepareAbort",
        updated_ns=now_ns,
        ending_producer=producer,
    )
    if summary is not None:
        ended = replace(
            ended,
            receipt=summary.receipt,
            requests_count=summary.requests_count,
            partitions=record.partitions if summary.partitions is None else summary.partitions,
        )
    return _bump_epoch(ended, new_producer_id, producer) if bumps_epoch else ended


def abort(
    record: TransactionRecord, now_ns: int, new_producer_id: NewProducerId, *, is_fencing: bool
) -> TransactionRecord:
    """Abort an ongoing transaction on the broker's initiative, and invalidate its epoch.

    Unless ``is_fencing``, the producer may obtain the new epoch and continue.
    """
    assert record.state == "Ongoing", record.state
    ended = replace(record, state="PrepareAbort", updated_ns=now_ns)
    return _bump_epoch(ended, new_producer_id, None if is_fencing else record.producer)


def marker_of(record: TransactionRecord, coordinator_epoch: int) -> Marker:
    """Return the marker for the participants of a transaction that is ending."""
    assert record.ending_producer is not None, record.state
    bumps_epoch = record.ending_producer != record.producer
    return Marker(record.ending_producer, record.is_committed, bumps_epoch, coordinator_epoch)


def complete(record: TransactionRecord, now_ns: int) -> TransactionRecord:
    """Record that every participant has the marker."""
    assert record.is_ending, record.state
    return replace(
        record,
        state="CompleteCommit" if record.is_committed else "CompleteAbort",
        updated_ns=now_ns,
        partitions=(),
        groups=(),
        writer=None,
        later_topics=(),
        ending_producer=None,
    )


def after_restore(record: TransactionRecord, new_producer_id: int) -> TransactionRecord:
    """Abort an ongoing transaction without markers, and fence a Kafka producer in any state.

    Even an idle producer may since have begun a transaction whose first writes are lost. It may also
    have reached any later epoch, so only a new producer id fences it.
    """
    if record.state == "Ongoing":
        record = complete(replace(record, state="PrepareAbort"), record.updated_ns)
    if record.is_one_request:
        return record
    return replace(record, producer=Producer(new_producer_id, 0), previous_producer=None)


def deadline_ns(record: TransactionRecord) -> int:
    """Return when an open transaction times out, or when an idle id expires."""
    if record.is_open:
        return record.started_ns + record.timeout_ms * SECOND_NS // 1000
    if record.is_shared or (record.is_one_request and not record.is_committed):
        # It has no receipt that a retry could need.
        return record.updated_ns + HTTP_TRANSACTION_ABORTED_RETENTION_S * SECOND_NS
    return record.updated_ns + record.retention_ms * SECOND_NS // 1000


def find_expired_topic(
    record: TransactionRecord, ttl_histories: Mapping[int, Sequence[tuple[int, int]]], now_ns: int
) -> int | None:
    """Return the id of a topic whose TTL may have ended a record of the ongoing transaction.

    A TTL history has ascending pairs of the time of a change and the TTL in seconds, or 0.
    """
    added_ns_by_topic = dict(record.later_topics)
    for topic_id, history in ttl_histories.items():
        added_ns, until_ns = added_ns_by_topic.get(topic_id, record.started_ns), now_ns
        for since_ns, ttl_s in reversed(history):
            first_ns = max(since_ns, added_ns)
            if ttl_s and first_ns < until_ns and first_ns + ttl_s * SECOND_NS <= now_ns:
                return topic_id
            until_ns = since_ns
    return None


def _next_epoch(producer: Producer, new_producer_id: NewProducerId) -> Producer:
    if producer.epoch >= EPOCH_MAX:
        return Producer(new_producer_id(), 0)
    return Producer(producer.producer_id, producer.epoch + 1)


def _bump_epoch(
    record: TransactionRecord, new_producer_id: NewProducerId, previous: Producer | None
) -> TransactionRecord:
    """Make the markers fence the transaction's epoch in every partition."""
    return replace(
        record,
        producer=_next_epoch(record.producer, new_producer_id),
        ending_producer=record.producer,
        previous_producer=previous,
    )


def _require_producer(record: TransactionRecord | None, producer: Producer) -> TransactionRecord:
    if record is not None and producer == record.producer:
        return record
    if record is not None and (
        producer.producer_id == record.producer.producer_id or producer == record.previous_producer
    ):
        raise _fenced(record)
    detail = f"producer id {producer.producer_id} is not assigned to the transactional id"
    raise TransactionRejected("invalid_producer_id_mapping", detail)


def _require_not_ending(record: TransactionRecord) -> None:
    if record.is_ending:
        detail = "the markers of the previous transaction are still being written"
        raise TransactionRejected("concurrent_transactions", detail)


def _require_decision(record: TransactionRecord, *, is_commit: bool) -> TransactionRecord:
    if record.is_committed != is_commit:
        decision = "committed" if record.is_committed else "aborted"
        raise TransactionRejected("invalid_txn_state", f"the transaction was already {decision}")
    return record


def _fenced(record: TransactionRecord) -> TransactionRejected:
    return TransactionRejected(
        "producer_fenced",
        f"the transaction timed out or was aborted, or another producer has taken over "
        f"transactional id {record.transactional_id[:64]!r}",
    )
