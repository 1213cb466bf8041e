"""Run the node's background tasks under one supervisor.

A background task has a step that runs repeatedly. The step does one round of work and raises on failure::

    await background.every("broker.group-expiry", 60, self.expire)

``table`` declares every task and the errors that it retries, ``schedules`` decides when a step runs,
and ``supervisor`` handles failures and keeps the statistics.
"""

from sprawl.background.deferred_errors import DeferredErrors
from sprawl.background.schedules import every, on_event, repeat, wait_for_event
from sprawl.background.supervisor import DONE, Done, current_supervisor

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
