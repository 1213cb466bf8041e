"""The headers that carry a job's ids, in its message and in the records about it."""

from typing import Final

from sprawl.client.message import Message

JOB_ID_HEADER: Final = "sprawl-job-id"
"""A publisher's id that several messages may share, such as the retries of a Celery task."""
OUTBOX_ID_PREFIX: Final = "outbox-"
"""The start of the ids that the outbox generates."""
TASK_HEADER: Final = "sprawl-task"
"""The name of the task that a job runs."""
ORIGIN_HEADER: Final = "dead-letter-origin"
REDRIVE_ORIGIN_HEADER: Final = "redrive-origin"
HISTORY_ORIGIN_HEADER: Final = "history-origin"
IDEMPOTENCY_KEY_HEADER: Final = "dead-letter-idempotency-key"


def ids_of_letter(letter: Message) -> set[str]:
    """Return a dead letter's own id, and every id of the job that it stands for."""
    names = JOB_ID_HEADER, ORIGIN_HEADER, IDEMPOTENCY_KEY_HEADER
    return {letter.id, *(letter.headers[name] for name in names if name in letter.headers)}
