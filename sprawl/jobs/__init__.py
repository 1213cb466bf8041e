"""Run the node's background jobs under one supervisor.

A job is a step that runs repeatedly. The step does one round of work and raises on failure::

    await jobs.every("broker.group-expiry", 60, self.expire)

``table`` declares every job and the errors that it retries, ``schedules`` decides when a step runs,
and ``supervisor`` handles failures and keeps the statistics. See docs/design/node.md.
"""

from sprawl.jobs.deferred_errors import DeferredErrors
from sprawl.jobs.schedules import every, on_event, repeat, wait_for_event
from sprawl.jobs.supervisor import DONE, Done, current_supervisor

__all__ = [
    "DONE",
    "DeferredErrors",
    "Done",
    "current_supervisor",
    "every",
    "on_event",
    "repeat",
    "wait_for_event",
]
