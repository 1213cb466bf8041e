"""The steps that cancelling and promoting a message share."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.explain.message_state import at_partition_leader, is_removed
from sprawl.broker.messages.lookup import message_not_found, parse_message_id
from sprawl.broker.operation_table.row import Row
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.operations.routing import BY_SUBSCRIPTION
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.access import require_change_messages
from sprawl.delivery.rpc.messages import Inspect, MessageState
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Expired, SprawlError, Timeout

_REQUESTS_AT_ONCE: Final = 16

message_change_row: Final = partial(
    Row[Any],
    route=BY_SUBSCRIPTION,
    is_write=True,
    permission="consume",
    check=lambda it, op: require_change_messages(it.principal, it.broker.delivery, op.subscription),
)


def explainer_of(broker: BrokerServices, live: LiveSubscription) -> DeliveryExplainer:
    """Return the explainer of an owned subscription."""
    return DeliveryExplainer(
        live,
        broker.engine,
        broker.disk_waits,
        broker.operations,
        broker.dead_letters.redrives,
        broker.partitions,
    )


async def run_in_subscriptions[Result](
    router: OperationRouter, operations: Mapping[str, Operation[Result]], success: str
) -> dict[str, Result]:
    """Run each subscription's operation, and return the results of those that still exist.

    ``success`` is the result that means a change. Raises Timeout if it was made in only some.
    """
    limiter = asyncio.Semaphore(_REQUESTS_AT_ONCE)
    results: dict[str, Result] = {}
    errors: list[SprawlError] = []

    async def run_in(name: str) -> None:
        try:
            async with limiter:
                results[name] = await router.run(operations[name])
        except SprawlError as error:
            if error.code != "subscription_not_found":
                errors.append(error)

    await asyncio.gather(*map(run_in, operations))
    if not errors:
        return dict(sorted(results.items()))
    if errors[0].retryable and success in results.values():
        detail = f"the message is {success} in only some subscriptions: {errors[0].detail}"
        raise Timeout(f"{detail}; retry the request", code="leader_lost")
    raise errors[0]


async def change_in_subscription[Request: Inspect](
    broker: BrokerServices,
    live: LiveSubscription,
    message_id: str,
    kind: type[Request],
    change: Callable[[BrokerServices, LiveSubscription, Request], Awaitable[MessageState]],
) -> MessageState:
    """As the owner of ``live``, have the leader of a message's partition run ``change``.

    If the message has been redriven, this changes its copy instead.
    """
    if (position := parse_message_id(message_id)) is None:
        raise message_not_found(message_id)
    request = kind(*position)
    locally = partial(change, broker, live, request)
    state = await at_partition_leader(broker.engine, live, request, locally)
    if state.name == "settled" or is_removed(state):
        copy = await explainer_of(broker, live).find_pending_copy(message_id, state.append_ns)
        if copy is not None:
            return await change_in_subscription(broker, live, copy[0].id, kind, change)
    if is_removed(state):
        raise Expired(f"message {message_id} has expired", code="message_expired")
    if state.name == "missing":
        # The subscription has not added a new topic yet, or has just changed.
        raise not_leader_error()
    return state
