"""The rows for the steps, signals and output of jobs."""

from typing import Any, Final

from sprawl.broker.operation_table.row import Audit, Row
from sprawl.broker.operations.requests import steps
from sprawl.broker.operations.routing import BY_SUBSCRIPTION

ROWS: Final[tuple[Row[Any], ...]] = (
    Row(
        steps.ApplySteps,
        BY_SUBSCRIPTION,
        lambda it, op: it.broker.steps.logs.apply(
            op.subscription, op.batch, it.principal.name if it.principal else ""
        ),
        is_write=True,
        permission="consume",
        is_routine=True,
        audit=Audit("apply_steps", "POST", "/v1/subscriptions/{name}:steps"),
    ),
    Row(
        steps.StoreSignal,
        BY_SUBSCRIPTION,
        lambda it, op: it.broker.steps.logs.signal(op),
        is_write=True,
    ),
    Row(
        steps.ReadSteps,
        BY_SUBSCRIPTION,
        lambda it, op: it.broker.steps.logs.read(op),
        wait_s=lambda op: op.wait_s,
    ),
    Row(
        steps.CancelChildren,
        BY_SUBSCRIPTION,
        lambda it, op: it.broker.steps.logs.cancel_children(op),
        is_write=True,
    ),
)
