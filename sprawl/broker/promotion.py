"""Promote a message: end its delay or its wait for a retry.

The request takes the same path as a cancellation, and every step can be repeated.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.explain.delivery import describe_state
from sprawl.broker.explain.message_state import at_partition_leader, find_requested, state_of
from sprawl.broker.messages.lookup import message_not_found, parse_message_id
from sprawl.broker.operations.fan_out import run_in_subscriptions
from sprawl.broker.operations.requests.subscriptions import PromoteDelivery, PromoteResult
from sprawl.broker.operations.router import OperationRouter
from sprawl.delivery.rpc.messages import MessageState, Promote, PromotedRetries, PromoteRetries
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import Expired

_RESULT_BY_STATE: Final[dict[str, PromoteResult]] = {
    "waiting": "waiting",
    # The message became due during the request.
    "delayed": "waiting",
    "blocked": "blocked",
    "leased": "leased",
}


class Promotion(Struct, frozen=True):
    """The steps of a promotion on the receiving node, an owner and a partition leader."""

    engine: Engine
    disk: DiskWaits
    delivery: Subscriptions
    router: OperationRouter

    async def promote(self, message_id: str, names: Sequence[str]) -> dict[str, PromoteResult]:
        """Promote the message with this broker id in the named subscriptions, if they still exist.

        Raises Timeout if only some of them may have responded.
        """
        operations = {name: PromoteDelivery(name, message_id) for name in names}
        return await run_in_subscriptions(self.router, operations, "promoted")

    async def promote_as_owner(self, operation: PromoteDelivery) -> PromoteResult:
        """Promote a message in a subscription that this node owns."""
        live, message_id = self.delivery.table.get(operation.subscription), operation.message_id
        if (position := parse_message_id(message_id)) is None:
            raise message_not_found(message_id)
        request = Promote(*position)
        promote = partial(self.promote_as_leader, live, request)
        state = await at_partition_leader(self.engine, live, request, promote)
        if state.name == "expired":
            raise Expired(f"message {message_id} has expired", code="message_expired")
        if state.name == "missing":
            # The subscription has not added a new topic yet, or has just changed.
            raise not_leader_error()
        if state.name == "promoted":
            return "promoted"
        return _RESULT_BY_STATE.get(describe_state(live, state).state, "settled")

    async def promote_as_leader(self, live: LiveSubscription, request: Promote) -> MessageState:
        """Durably promote a message in a partition that ``live`` serves on this node."""
        found = await find_requested(self.engine, self.disk, request)
        if isinstance(found, MessageState):
            return found
        state = await state_of(self.engine, self.disk, live, request, found)
        if live.is_closed:
            raise not_leader_error()
        place, due_ns = (request.topic_id, request.partition), found.stored["due_ns"]
        is_delayed = state.name in {"delayed", "retry"}
        if is_delayed and live.native.promote(place, request.offset, due_ns, live.now_ns()):
            state = MessageState("promoted")
            live.mark_busy()
            live.wake_unblocked_consumers()
        # A repeated request must also wait, because the first one may not be committed yet.
        await self.delivery.writer.wait_until_appended(live)
        await self.disk.synced(self.engine.mark())
        return state

    async def promote_retries(self, live: LiveSubscription) -> int:
        """Promote all retries of a subscription that this node owns, and return their number."""
        if (shards := remote_shards_of(live)) is not None:
            return await shards.promote_retries()
        count, step = 0, PromotedRetries(0, (0, 0, 0))
        while step.next_position is not None:
            step = await self.promote_local_retries(live, PromoteRetries(step.next_position))
            count += step.count
            await asyncio.sleep(0)
        return count

    async def promote_local_retries(
        self, live: LiveSubscription, request: PromoteRetries
    ) -> PromotedRetries:
        """Run one durable step of ``promote_retries`` in the partitions that ``live`` serves here."""
        if live.is_closed:
            raise not_leader_error()
        live.expire_leases()
        step = PromotedRetries(*live.native.promote_retries(request.start, live.now_ns()))
        if step.count:
            live.mark_busy()
            live.wake_unblocked_consumers()
        await self.delivery.writer.wait_until_appended(live)
        await self.disk.synced(self.engine.mark())
        return step
