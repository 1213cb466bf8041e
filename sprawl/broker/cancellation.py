"""Cancel a message, so that its subscriptions do not deliver it.

The node that gets the request asks each subscription's owner, which asks the leader of the message's
partition. Every step can be repeated.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.explain.message_state import (
    at_partition_leader,
    find_requested,
    ordering_key,
    state_of,
)
from sprawl.broker.messages.lookup import message_not_found, parse_message_id
from sprawl.broker.operations.fan_out import run_in_subscriptions
from sprawl.broker.operations.requests.subscriptions import (
    CancelDelivery,
    CancelResult,
    ExplainDelivery,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.delivery.rpc.messages import Cancel, MessageState
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict, Expired, NotFound

_UNSETTLED_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased"})
_CANCEL_RESULT_BY_STATE: Final[dict[str, CancelResult]] = {
    "cancelled": "cancelled",
    "uncertain": "uncertain",
    "leased": "leased",
    "settled": "settled",
    "filtered": "settled",
}


class Cancellation(Struct, frozen=True):
    """The steps of a cancellation on the receiving node, an owner and a partition leader."""

    engine: Engine
    disk: DiskWaits
    delivery: Subscriptions
    router: OperationRouter

    async def cancel(self, message_id: str, names: Sequence[str]) -> dict[str, CancelResult]:
        """Cancel the message with this broker id in the named subscriptions, if they still exist.

        Raises Timeout if only some of them may have responded.
        """
        operations = {name: CancelDelivery(name, message_id) for name in names}
        return await run_in_subscriptions(self.router, operations, "cancelled")

    async def is_unsettled(self, message_id: str, names: Sequence[str]) -> bool:
        """Return True if one of the named subscriptions has yet to settle the message."""
        for name in names:
            try:
                found = await self.router.run(ExplainDelivery(name, message_id))
            except Expired:
                return False
            except NotFound as error:
                # The subscription has just changed, or has not added a new topic yet.
                raise not_leader_error() from error
            if found.state in _UNSETTLED_STATES and not found.redriven:
                return True
        return False

    async def cancel_as_owner(self, operation: CancelDelivery) -> CancelResult:
        """Cancel a message in a subscription that this node owns."""
        live, message_id = self.delivery.table.get(operation.subscription), operation.message_id
        if (position := parse_message_id(message_id)) is None:
            raise message_not_found(message_id)
        request = Cancel(*position)
        cancel = partial(self.cancel_as_leader, live, request)
        state = await at_partition_leader(self.engine, live, request, cancel)
        if state.name == "expired":
            raise Expired(f"message {message_id} has expired", code="message_expired")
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
        if state.name == "missing":
            # The subscription has not added a new topic yet, or has just changed.
            raise not_leader_error()
        return _CANCEL_RESULT_BY_STATE[state.name]

    async def cancel_as_leader(self, live: LiveSubscription, request: Cancel) -> MessageState:
        """Durably cancel a message in a partition that ``live`` serves on this node."""
        found = await find_requested(self.engine, self.disk, request)
        if isinstance(found, MessageState):
            return found
        state = await state_of(self.engine, self.disk, live, request, found)
        if state.name in {"missing", "filtered", "settled", "invalid_progress"}:
            return state
        if live.is_closed:
            raise not_leader_error()
        place, due_ns = (request.topic_id, request.partition), found.stored["due_ns"]
        name = live.native.cancel(place, request.offset, ordering_key(found), due_ns, live.now_ns())
        if name in {"cancelled", "uncertain"}:
            live.mark_busy()
            live.wake_unblocked_consumers()
            # The release goes first, so that no failure leaves a cancelled message with its key.
            append_ns = found.stored["append_ns"]
            self.engine.dedup.release_key((*place, request.offset), append_ns, live.now_ns())
            await self.delivery.writer.wait_until_appended(live)
            await self.disk.synced(self.engine.mark())
        return MessageState(name or "missing")
