"""Promote a message: end its delay or its wait for a retry.

The request takes the same path as a cancellation, and every step can be repeated.
"""

import asyncio
from typing import Annotated, Any, Final, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType, to_builtins

from sprawl.broker.explain.delivery import describe_state
from sprawl.broker.explain.message_state import find_requested, running_state, state_of
from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.broker.operation_table.job_lookup import find_job_batch
from sprawl.broker.operation_table.message_changes import (
    authorize_change,
    change_in_subscription,
    message_change_row,
    run_in_subscriptions,
)
from sprawl.broker.operation_table.row import Audit, Execution, Http, Row
from sprawl.broker.operation_table.subscriptions import PATH
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.requests.subscriptions import (
    PromoteDelivery,
    PromoteResult,
    RetryMessages,
)
from sprawl.broker.services import BrokerServices
from sprawl.delivery.rpc.messages import MessageState, Promote, PromotedRetries, PromoteRetries
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.limits import TOPIC_BYTES_MAX

LOOKUP_ERRORS: Final = (
    "message_not_found",
    "message_expired",
    "subscription_not_found",
    "ambiguous_message_id",
)
CHANGE_ERRORS: Final = (*LOOKUP_ERRORS, "invalid_parameter", "not_available", "invalid_topic")
_RESULT_BY_STATE: Final[dict[str, PromoteResult]] = {
    "waiting": "waiting",
    # The message became due during the request.
    "delayed": "waiting",
    "blocked": "blocked",
    "leased": "leased",
}


class PromoteRequest(Struct, forbid_unknown_fields=True):
    """The message's topic, and the subscription in which to promote it instead of in all."""

    subscription: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | UnsetType = UNSET
    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | UnsetType = UNSET


class SubscriptionPromotion(TypedDict):
    """The result in one subscription: `promoted`, or the state of a message that was not delayed."""

    name: str
    result: Annotated[
        PromoteResult,
        Meta(
            description="`waiting` means that it was already due. With `blocked`, promote or cancel "
            "the earlier message with its key."
        ),
    ]


class Promotion(TypedDict):
    """`promoted` is true if the message was promoted in at least one subscription."""

    id: str
    promoted: bool
    subscriptions: list[SubscriptionPromotion]


class PromoteMessage(Operation[Promotion], frozen=True):
    """Promote a message in all of its subscriptions, or in one."""

    id: str
    body: PromoteRequest


async def _promote(it: Execution, op: PromoteMessage) -> Promotion:
    target = MessageTarget(op.id, **to_builtins(op.body))
    await find_job_batch(it, target)
    message_id, names, finished, _ = await authorize_change(it, target, "promote")
    operations = {name: PromoteDelivery(name, message_id) for name in names}
    results = await run_in_subscriptions(it.broker.operations, operations, "promoted")
    for name in finished:
        results[name] = "settled"
    return {
        "id": message_id,
        "promoted": "promoted" in results.values(),
        "subscriptions": [{"name": name, "result": result} for name, result in results.items()],
    }


async def _promote_as_owner(it: Execution, op: PromoteDelivery) -> PromoteResult:
    live = it.broker.delivery.table.get(op.subscription)
    state = await change_in_subscription(it.broker, live, op.message_id, Promote, promote_as_leader)
    if state.name == "promoted":
        return "promoted"
    return _RESULT_BY_STATE.get(describe_state(live, state).state, "settled")


async def promote_as_leader(
    broker: BrokerServices, live: LiveSubscription, request: Promote
) -> MessageState:
    """Durably promote a message in a partition that ``live`` serves on this node."""
    found = await find_requested(broker.engine, broker.disk_waits, request)
    if isinstance(found, MessageState):
        return running_state(broker.engine, live, request, found) or found
    state = await state_of(broker.engine, broker.disk_waits, live, request, found)
    if live.is_closed:
        raise not_leader_error()
    place, due_ns = (request.topic_id, request.partition), found.stored["due_ns"]
    is_delayed = state.name in {"delayed", "retry"}
    if is_delayed and live.native.promote(place, request.offset, due_ns, live.now_ns()):
        state = MessageState("promoted")
        live.mark_busy()
        live.wake_unblocked_consumers()
    # A repeated request must also wait, because the first one may not be committed yet.
    await live.wait_until_appended()
    await broker.wait_durable()
    return state


async def _promote_retries(it: Execution, op: RetryMessages) -> int:
    live = it.broker.delivery.table.get(op.subscription)
    if (shards := remote_shards_of(live)) is not None:
        return await shards.promote_retries()
    count, step = 0, PromotedRetries(0, (0, 0, 0))
    while step.next_position is not None:
        step = await promote_local_retries(it.broker, live, PromoteRetries(step.next_position))
        count += step.count
        await asyncio.sleep(0)
    return count


async def promote_local_retries(
    broker: BrokerServices, live: LiveSubscription, request: PromoteRetries
) -> PromotedRetries:
    """Run one durable step of ``RetryMessages`` in the partitions that ``live`` serves here."""
    if live.is_closed:
        raise not_leader_error()
    live.expire_leases()
    step = PromotedRetries(*live.native.promote_retries(request.start, live.now_ns()))
    if step.count:
        live.mark_busy()
        live.wake_unblocked_consumers()
    await live.wait_until_appended()
    await broker.wait_durable()
    return step


ROWS: Final[tuple[Row[Any], ...]] = (
    Row(
        PromoteMessage,
        None,
        _promote,
        permission="read",
        audit=Audit("promote_message", "POST", "/v1/messages/{id}:promote"),
        http=Http("Make a delayed or retrying message due now.", CHANGE_ERRORS),
    ),
    message_change_row(PromoteDelivery, handler=_promote_as_owner),
    message_change_row(
        RetryMessages,
        handler=_promote_retries,
        audit=Audit("retry_messages", "POST", f"{PATH}:retry"),
        audit_fields=lambda _: {},
    ),
)
