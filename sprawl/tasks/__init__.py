"""Typed tasks: decorate a function, enqueue a call of it, and get its result.

A task is a message with its name in a header and its arguments as a JSON object. A queue is a topic
and a subscription with the same name. The broker has no logic for tasks.

| Subject | Modules |
|---|---|
| Definition | ``app``, ``task``, ``signature`` |
| Schedules | ``recurrence``, ``schedules`` |
| Enqueueing and following a job | ``submission``, ``handle``, ``broker`` |
| Running | ``execution``, ``context``, ``exceptions``, ``worker``, ``supervisor`` |
| Steps, waits, children and output | ``steps`` |
"""

from sprawl.tasks.app import App
from sprawl.tasks.context import RunningJob, current_job
from sprawl.tasks.exceptions import (
    ChildFailed,
    JobSuspended,
    PermanentFailure,
    RetryAfter,
    SignalTimeout,
    StepError,
)
from sprawl.tasks.handle import JobHandle
from sprawl.tasks.signature import InvalidArguments
from sprawl.tasks.submission import EnqueueOptions
from sprawl.tasks.task import Call, Task, TaskOptions

__all__ = [
    "App",
    "Call",
    "ChildFailed",
    "EnqueueOptions",
    "InvalidArguments",
    "JobHandle",
    "JobSuspended",
    "PermanentFailure",
    "RetryAfter",
    "RunningJob",
    "SignalTimeout",
    "StepError",
    "Task",
    "TaskOptions",
    "current_job",
]
