"""All rows of the operation table."""

from typing import Any, Final

from sprawl.broker.operation_table import (
    cancellation,
    cluster,
    heartbeats,
    job_batches,
    job_history,
    key_overrides,
    members,
    messages,
    promotion,
    sqs_queues,
    steps,
    subscriptions,
    task_failures,
    tiers,
    topics,
    transactions,
)
from sprawl.broker.operation_table.row import Row
from sprawl.broker.operations.requests.base import Operation

_SUBJECTS: Final = (
    cancellation,
    cluster,
    heartbeats,
    job_batches,
    job_history,
    key_overrides,
    members,
    messages,
    promotion,
    sqs_queues,
    steps,
    subscriptions,
    task_failures,
    tiers,
    topics,
    transactions,
)

OPERATIONS: Final[dict[type[Operation[Any]], Row[Any]]] = {
    row.request: row for subject in _SUBJECTS for row in subject.ROWS
}
BY_AUDIT_NAME: Final = {row.audit.name: row for row in OPERATIONS.values() if row.audit}
"""The audit name is also the name of the operation's HTTP endpoint, if it has one."""
