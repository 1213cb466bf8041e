"""Cancel a message, so that its subscriptions do not deliver it.

The node that gets the request asks each subscription's owner, which asks the leader of the message's
partition. Every step can be repeated.
"""

from collections.abc import Collection
from typing import Any, Final, NamedTuple

from sprawl.broker.effects.confirmation import Confirmation
from sprawl.broker.effects.messages import (
    cancel_effects,
    child_effects,
    predict_cancel,
    preview_released_holds,
)
from sprawl.broker.effects.model import Effects
from sprawl.broker.explain.message_state import (
    find_requested,
    ordering_key,
    running_state,
    state_of,
)
from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.broker.operation_table.message_changes import (
    authorize_change,
    change_in_subscription,
    message_change_row,
    run_in_subscriptions,
)
from sprawl.broker.operation_table.row import Audit, Execution, Row
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.requests.steps import CancelChildren
from sprawl.broker.operations.requests.subscriptions import CancelDelivery, CancelResult
from sprawl.broker.services import BrokerServices
from sprawl.delivery.rpc.messages import Cancel, MessageState
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Conflict

_CANCELLED_STATES: Final = frozenset({"cancelled", "uncertain", "stopping"})
_CANCEL_RESULT_BY_STATE: Final[dict[str, CancelResult]] = {
    "cancelled": "cancelled",
    "uncertain": "uncertain",
    "stopping": "stopping",
    "settled": "settled",
    "filtered": "settled",
    "replaced": "settled",
}


class Cancelled(NamedTuple):
    """A message's broker id, and each subscription's result. The caller must not learn ``hidden``.

    ``children`` is the part of ``effects`` that concerns the job's children.
    """

    message_id: str
    results: dict[str, CancelResult]
    hidden: Collection[str]
    effects: Effects
    children: Effects


class CancelMessage(Operation[Cancelled], frozen=True):
    """Cancel a message."""

    target: MessageTarget
    is_dry: bool
    confirmation: Confirmation | None = None


async def _cancel(it: Execution, op: CancelMessage) -> Cancelled:
    message_id, names, finished, hidden = await authorize_change(it, op.target, "cancel")
    released = await preview_released_holds(it.broker, it.principal, message_id, names)

    ended: dict[str, CancelResult] = {
        name: "cancelled" if state == "cancelled" else "settled" for name, state in finished.items()
    }

    async def with_children(results: dict[str, CancelResult], *, is_dry: bool) -> Cancelled:
        visible = {name: one for name, one in results.items() if name not in hidden}
        if effects := cancel_effects(visible, message_id):
            effects.extend(released)
        children = Effects()
        for name, result in (results | ended).items():
            if result in _CANCELLED_STATES and it.broker.steps.logs.has_steps(name):
                pending = await it.broker.operations.run(CancelChildren(name, [message_id], is_dry))
                children.extend(child_effects({} if name in hidden else pending))
        effects.extend(children)
        return Cancelled(message_id, results | ended, hidden, effects, children)

    if op.is_dry or op.confirmation is not None:
        preview = await with_children(
            await predict_cancel(it.broker, message_id, names), is_dry=True
        )
        if op.is_dry or op.confirmation is None:
            return preview
        op.confirmation.check(preview.effects)
    operations = {name: CancelDelivery(name, message_id) for name in names}
    results = await run_in_subscriptions(it.broker.operations, operations, "cancelled")
    return await with_children(results, is_dry=False)


async def _cancel_as_owner(it: Execution, op: CancelDelivery) -> CancelResult:
    live = it.broker.delivery.table.get(op.subscription)
    state = await change_in_subscription(it.broker, live, op.message_id, Cancel, cancel_as_leader)
    if state.name == "limit":
        raise Conflict(
            f"subscription {live.name} is at its limit of cancelled messages after its oldest "
            "unsettled one in this partition; settle or cancel that message first",
            code="subscription_conflict",
        )
    if state.name == "invalid_progress":
        raise Conflict(
            f"the stored progress of subscription {live.name} in this partition is invalid; "
            "seek the subscription first",
            code="subscription_conflict",
        )
    if state.name == "settled" and it.broker.dead_letters.redrives.has_ledger(live):
        # A later redrive removes a cancelled copy, but the ledger keeps its outcome.
        status = await it.broker.explainer_of(live).explain(op.message_id)
        return "cancelled" if status.state == "cancelled" else "settled"
    return _CANCEL_RESULT_BY_STATE[state.name]


async def cancel_as_leader(
    broker: BrokerServices, live: LiveSubscription, request: Cancel
) -> MessageState:
    """Durably cancel a message in a partition that ``live`` serves on this node."""
    found = await find_requested(broker.engine, broker.disk_waits, request)
    if isinstance(found, MessageState):
        if (running := running_state(broker.engine, live, request, found)) is None:
            return found
        append_ns = running.job.append_ns if running.job else 0
        return await _cancel_unsettled(broker, live, request, append_ns)
    state = await state_of(broker.engine, broker.disk_waits, live, request, found)
    if state.name == "settled" and live.has_unwritten_acks:
        await live.wait_until_appended()
        await broker.wait_durable()
    if state.name in {"missing", "filtered", "replaced", "settled", "invalid_progress"}:
        return state
    append_ns, due_ns = found.stored["append_ns"], found.stored["due_ns"]
    return await _cancel_unsettled(broker, live, request, append_ns, ordering_key(found), due_ns)


async def _cancel_unsettled(
    broker: BrokerServices,
    live: LiveSubscription,
    request: Cancel,
    append_ns: int,
    key: bytes | None = None,
    due_ns: int | None = None,
) -> MessageState:
    if live.is_closed:
        raise not_leader_error()
    place, offset, now_ns = (request.topic_id, request.partition), request.offset, live.now_ns()
    name = live.native.cancel(place, offset, key, due_ns, now_ns)
    if name in _CANCELLED_STATES:
        live.mark_busy()
        live.wake_unblocked_consumers()
        # A shared write ends its tick before this task resumes, which would then wait for the next one.
        is_idle = not (broker.engine.is_dirty() or broker.engine.has_commit_in_flight())
        # The release goes first, so that no failure leaves a cancelled message with its key.
        broker.engine.dedup.release_key((*place, offset), append_ns, now_ns)
        await live.wait_until_appended(at_once=is_idle)
        await broker.wait_durable()
    return MessageState(name or "missing")


ROWS: Final[tuple[Row[Any], ...]] = (
    Row(
        CancelMessage,
        None,
        _cancel,
        permission="follow",
        audit=Audit("cancel_message", "POST", "/v1/messages/{id}:cancel"),
    ),
    message_change_row(CancelDelivery, handler=_cancel_as_owner),
)
