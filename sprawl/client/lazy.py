"""The modules that a client imports on first use, so that a program loads only what it calls.

Write ``lazy.reader.Reader`` in code and in annotations. Type checkers see the class, and Python
evaluates an annotation only for a tool that inspects it.
"""

import sys
from typing import TYPE_CHECKING

from sprawl.client._exports import lazy_exports

__all__ = [
    "backend",
    "cancellation",
    "dead_letters",
    "explain",
    "final_failure",
    "job_batches",
    "job_runner",
    "job_status",
    "job_steps",
    "job_timeline",
    "outage_log",
    "producer",
    "promotion",
    "reader",
    "replies",
    "schedules",
    "subscription",
    "subscriptions",
    "sync_dead_letters",
    "sync_job_batches",
    "sync_producer",
    "sync_reader",
    "sync_schedules",
    "sync_subscription",
    "sync_topics",
    "tickets",
    "topics",
    "transaction",
    "worker",
]

if TYPE_CHECKING:
    from sprawl.client import (
        backend,
        cancellation,
        dead_letters,
        explain,
        final_failure,
        job_batches,
        job_runner,
        job_status,
        job_steps,
        job_timeline,
        outage_log,
        producer,
        promotion,
        reader,
        replies,
        schedules,
        subscription,
        subscriptions,
        sync_dead_letters,
        sync_job_batches,
        sync_producer,
        sync_reader,
        sync_schedules,
        sync_subscription,
        sync_topics,
        tickets,
        topics,
        transaction,
        worker,
    )
else:
    __getattr__, __dir__ = lazy_exports(
        globals(), {name: f"sprawl.client.{name}" for name in __all__}
    )


def load_all() -> None:
    """Import every module now."""
    for name in __all__:
        getattr(sys.modules[__name__], name)
