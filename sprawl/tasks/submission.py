"""The options of one enqueue, and the message that results from them."""

import uuid
from datetime import datetime
from typing import Any, Final, NamedTuple, TypedDict

from sprawl.client._values import TextLike, plain_text
from sprawl.client.durations import Seconds
from sprawl.client.job_ids import TASK_HEADER
from sprawl.client.message import Outgoing
from sprawl.client.validation import metadata_size, to_bytes
from sprawl.errors import invalid_parameter

PRIORITY_HEADER: Final = "sprawl-priority"


class EnqueueOptions(TypedDict, total=False):
    """The options of ``Task.options``. None is the same as omitting one.

    All tasks and tenants of a queue share its ids, which have up to 255 bytes. A call with
    ``debounce_s`` replaces the waiting job with its id, even that of another task. Every unfinished
    job counts towards the node's capacity for ids; see
    ``docs/reference/guarantees.md#deduplication``.

    With ``using``, ``enqueue`` sends no request, and needs a running relay; see ``docs/outbox.md``.
    Use ``enqueue_async`` with an asyncio connection. ``result`` waits until the job is published,
    while ``status`` and ``cancel`` raise ``NotFound``. Until then, an ``id`` that was used before
    still means the earlier job. If a different call has taken the ``id``, ``enqueue`` cannot raise
    ``Conflict``, and the relay holds the row until the id is free.

    Attributes:
        id: The job's id. While the job waits, and for ten minutes after its enqueue, the same
            call adds no job and a different one raises ``Conflict``. The default is a unique id.
        key: The tenant. Tenants take turns, and the queue's limits per key apply to each.
        delay_s: Time until the job may start.
        at: When it may start instead: a datetime with a time zone, or RFC 3339 text.
        debounce_s: A delay that each enqueue with the same ``id`` restarts, replacing the job.
        max_delay_s: With ``debounce_s``, the longest total delay.
        priority: Overrides that of the task.
        queue: Overrides that of the task. If no task names the queue, list it in ``--queues``.
        using: A database connection. The job is added to its transaction through the outbox.
    """

    id: TextLike | None
    key: TextLike | None
    delay_s: Seconds | None
    at: datetime | str | None
    debounce_s: Seconds | None
    max_delay_s: Seconds | None
    priority: int | None
    queue: str | None
    using: object


class Submission(NamedTuple):
    """A job that is ready to be published.

    Attributes:
        queue: The name of the queue's topic and subscription.
        message: Its ``idempotency_key`` is None if the outbox generates the id.
        is_replacement: Whether it replaces the waiting job with its id.
        max_delay_s: The longest total delay over all replacements.
        using: The connection whose outbox gets it, if any.
    """

    queue: str
    message: Outgoing
    is_replacement: bool
    max_delay_s: Seconds | None
    using: object

    def to_publish_options(self) -> dict[str, Any]:
        """Return the keyword arguments of ``Client.publish`` and ``outbox.add``."""
        message = self.message
        return {
            "data": message.data,
            "key": message.key,
            "headers": message.headers,
            "content_type": message.content_type,
            "idempotency_key": message.idempotency_key,
            "delay_s": message.delay_s,
            "at": message.at,
            "on_duplicate": "replace" if self.is_replacement else "keep",
            "max_delay_s": self.max_delay_s,
        }


def check_options(options: EnqueueOptions) -> None:
    """Reject the mistakes that a publish would not notice, or would report in its own terms."""
    if unknown := options.keys() - EnqueueOptions.__optional_keys__:
        raise TypeError(f"unknown option {min(unknown)!r}; see sprawl.tasks.EnqueueOptions")
    given = {name for name, value in options.items() if value is not None}
    if len(delays := sorted(given & {"at", "debounce_s", "delay_s"})) > 1:
        raise invalid_parameter(f"give only one of {' and '.join(delays)}")
    for option, needed in (("debounce_s", "id"), ("max_delay_s", "debounce_s")):
        if option in given and needed not in given:
            raise invalid_parameter(f"the option {option} needs the option {needed}")
    if "id" in given:
        if not isinstance(job_id := plain_text(options["id"]), str):
            raise TypeError(f"id must be str, not {type(job_id).__name__}")
        if not job_id:
            raise invalid_parameter("id must not be empty")
    if (key := options.get("key")) is not None:
        metadata_size(to_bytes(key, "key"), None)
    if (priority := options.get("priority")) is not None:
        check_priority(priority)


def check_priority(priority: object) -> None:
    """Reject a priority that a node would treat as the highest one."""
    if isinstance(priority, bool) or not isinstance(priority, int) or not 0 <= priority <= 9:
        raise invalid_parameter(f"priority must be from 0 (first) to 9 (last), not {priority!r}")


def task_headers(task: str, priority: int) -> dict[str, str]:
    """Return the headers of a task's message."""
    return {TASK_HEADER: task} | ({PRIORITY_HEADER: f"{priority:d}"} if priority else {})


def build_submission(
    queue: str, headers: dict[str, str], payload: bytes, options: EnqueueOptions
) -> Submission:
    """Combine a call with its checked options."""
    job_id, debounce_s, using = options.get("id"), options.get("debounce_s"), options.get("using")
    if job_id is None and using is None:
        job_id = uuid.uuid4().hex
    message = Outgoing(
        data=payload,
        key=options.get("key"),
        headers=headers,
        content_type="application/json",
        idempotency_key=plain_text(job_id),
        delay_s=options.get("delay_s") if debounce_s is None else debounce_s,
        at=options.get("at"),
    )
    return Submission(queue, message, debounce_s is not None, options.get("max_delay_s"), using)
