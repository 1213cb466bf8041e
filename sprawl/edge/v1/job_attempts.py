"""Format the records of a job's history for explanations, statuses and listings."""

from typing import Final

from sprawl.broker.messages.history_record import HistoryRecord, OutcomeName, error_of
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.broker.operations.requests.subscriptions import DeliveryStatus
from sprawl.broker.search.job import History, Job
from sprawl.broker.subscriptions.access import may_read_history
from sprawl.edge.request.formats import rfc3339
from sprawl.edge.schemas.explain import Attempt, FinishedState, UnsettledMessage
from sprawl.security.principal import Principal

FINISHED_STATES: Final[dict[OutcomeName, FinishedState]] = {
    "acknowledged": "acknowledged",
    "cancelled": "cancelled",
    "dead": "dead_lettered",
}


class Attempts:
    """A job's history in a subscription, numbered on through its redrives, seeks and continuations.

    A caller that may not read a history sees no workers. If it is the publisher, it sees the errors that
    a worker has stored as its output.
    """

    def __init__(
        self,
        job: Job,
        subscription: str,
        principal: Principal | None,
        *,
        is_publisher: bool = False,
    ) -> None:
        self.history: Final[list[Attempt]] = []
        self._principal, self._is_publisher = principal, is_publisher
        # The attempts before the current run of the subscription's own count.
        self._earlier_count = 0
        for earlier in job.earlier:
            for name, history in earlier.histories.items():
                if history[-1][1].is_continued:
                    self._add_continued(name, history)
                    break
        self._add(subscription, job.histories.get(subscription, ()))

    @property
    def last_error(self) -> str | None:
        """The newest error that the caller may see."""
        return next((one["error"] for one in reversed(self.history) if one["error"]), None)

    def count(self, status: DeliveryStatus) -> int | None:
        """Return the attempts so far, given the job's state."""
        last = self.history[-1] if self.history else None
        if last is None or status.attempts is None:
            return status.attempts if last is None else last["attempt"]
        if status.state == "dead_lettered" and last["outcome"] == "dead":
            return last["attempt"]
        # After a seek, the subscription counts from zero, which no record shows until the lease ends.
        is_unrecorded = status.state == "leased" and (
            status.leased_ns is None or rfc3339(status.leased_ns) >= last["ended"]
        )
        return max(last["attempt"] + is_unrecorded, self._earlier_count + status.attempts)

    def _add_continued(self, subscription: str, history: History) -> None:
        """Add an earlier message of the job. A ``Retry`` without a cause is a move, and no attempt."""
        if (error := error_of(history[-1][1].result)) and error.message:
            self._add(subscription, history)
            self.history[-1]["outcome"] = "failed"
        else:
            self._add(subscription, history[:-1])
            self._earlier_count = self.history[-1]["attempt"] if self.history else 0

    def _add(self, subscription: str, history: History) -> None:
        is_reader = may_read_history(self._principal, subscription)
        previous, started_at = None, None
        for _, one in history:
            if previous is not None and _starts_run(previous, one, started_at):
                self._earlier_count = self.history[-1]["attempt"]
            previous, started_at = one, one.started_at or started_at
            stored = error_of(one.result) if is_reader or self._is_publisher else None
            attempt: Attempt = {
                "attempt": self._earlier_count + one.attempt,
                "outcome": one.outcome,
                "redriven": one.redriven,
                "worker": one.worker if is_reader else None,
                "started": one.started_at,
                "ended": one.ended_at,
                "error": (is_reader and one.error) or (stored and str(stored)) or None,
            }
            self.history.append(attempt)
        if previous is not None and previous.outcome in FINISHED_STATES:
            self._earlier_count = self.history[-1]["attempt"]


def _starts_run(previous: HistoryRecord, record: HistoryRecord, started_at: str | None) -> bool:
    """Return True if the subscription has counted from zero again between two records."""
    is_same_attempt = (
        record.attempt == previous.attempt
        and record.redriven == previous.redriven
        and (started_at is None or record.started_at in {None, started_at})
    )
    if previous.outcome in FINISHED_STATES:
        # A late ack withdraws the dead letter of its attempt.
        is_late_ack = previous.outcome == "dead" and record.outcome == "acknowledged"
        return not (is_late_ack and is_same_attempt)
    return record.attempt <= previous.attempt and not is_same_attempt


def describe_finished(record: HistoryRecord, topic: str) -> UnsettledMessage:
    """Describe a job by its final record, as an entry of a subscription's listing."""
    _, partition, offset = parse_message_id(record.message_id) or (0, 0, 0)
    state, error = FINISHED_STATES[record.outcome], error_of(record.result)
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
        "last_error": record.error or (str(error) if error else None),
        "until": None,
        "blocked_by": None,
        "leased_at": record.started_at,
        "stopping": False,
        "progress": None,
        "progress_at": None,
        "publisher_id": record.id,
        "task": record.task,
        "ended": record.ended_at,
    }
