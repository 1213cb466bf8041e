"""Format the records of a job's history for explanations, statuses and listings."""

from collections.abc import Iterable
from typing import Final

from sprawl.broker.messages.history_record import HistoryRecord, OutcomeName
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.edge.schemas.explain import Attempt, FinishedState, UnsettledMessage

FINISHED_STATES: Final[dict[OutcomeName, FinishedState]] = {
    "acknowledged": "acknowledged",
    "cancelled": "cancelled",
    "dead": "dead_lettered",
}


def describe_attempts(history: Iterable[HistoryRecord], *, has_details: bool) -> list[Attempt]:
    """Describe a job's history. Without ``has_details``, omit its workers and errors."""
    return [
        {
            "attempt": one.attempt,
            "outcome": one.outcome,
            "redriven": one.redriven,
            "worker": one.worker if has_details else None,
            "started": one.started_at,
            "ended": one.ended_at,
            "error": one.error if has_details else None,
        }
        for one in history
    ]


def describe_finished(record: HistoryRecord, topic: str) -> UnsettledMessage:
    """Describe a job by its final record, as an entry of a subscription's listing."""
    _, partition, offset = parse_message_id(record.message_id) or (0, 0, 0)
    state = FINISHED_STATES[record.outcome]
    return {
        "id": record.message_id,
        "topic": topic,
        "partition": partition,
        "offset": offset,
        "timestamp": record.published_at or record.ended_at,
        "key": record.key,
        "state": state,
        "reason": f"it was {state.replace('_', '-')}",
        "attempts": record.attempt,
        "last_error": record.error,
        "until": None,
        "blocked_by": None,
        "leased_at": record.started_at,
        "stopping": False,
        "progress": None,
        "progress_at": None,
        "publisher_id": record.id,
        "ended": record.ended_at,
    }
