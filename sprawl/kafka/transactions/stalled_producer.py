"""Detect a librdkafka producer that waits forever in ``send_offsets_to_transaction``.

librdkafka keeps a group's coordinator cached after a Metadata response has omitted that broker. It
never connects to it again, and looks up another only when one of its connections opens or closes.
Closing one of its idle connections therefore lets the producer continue.
"""

import asyncio
import time
from typing import Final

from sprawl.broker.node_view import NodeView
from sprawl.delivery.groups.names import slot_of_group
from sprawl.errors import NotFound, SprawlError
from sprawl.kafka.api import Call
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected

# The only version of AddOffsetsToTxn that librdkafka sends.
_LIBRDKAFKA_VERSION: Final = 0
_DESCRIBE_TIMEOUT_S: Final = 2


def expect_offset_commit(call: Call) -> None:
    """Mark the connection of a successful AddOffsetsToTxn as stalled until the offsets follow."""
    view = call.node.view
    if call.version != _LIBRDKAFKA_VERSION or len(view.cluster.members) == 1:
        return
    sent = call.node.producers.transactions.coordinator.watch_offsets(call.request.transactional_id)
    slot = slot_of_group(call.request.group_id)
    epoch = view.cluster.slots([slot])[0].epoch

    def is_stalled() -> bool:
        # A group's coordinator can fail after it has verified the offsets, and before it responds.
        is_done = sent.is_set() and view.cluster.slots([slot])[0].epoch == epoch
        return not is_done and _has_coordinator(view, slot)

    call.login.is_stalled = is_stalled


async def expect_interrupted_commit(call: Call, transactional_id: str) -> None:
    """Mark the connection of a FindCoordinator as stalled if the open transaction has a group.

    The producer has lost its transaction coordinator, and with it the connection that was marked.
    Raises Rejected while the transaction's state is unknown, so that the producer asks again.
    """
    view = call.node.view
    if len(view.cluster.members) == 1:
        return
    try:
        async with asyncio.timeout(_DESCRIBE_TIMEOUT_S):
            found = await call.node.producers.transactions.describe(transactional_id)
    except NotFound:
        return
    except (SprawlError, TimeoutError) as error:
        reason = "the transaction's coordinator does not respond"
        raise Rejected(ErrorCode.coordinator_not_available, reason) from error
    if found.state == "Ongoing" and found.groups:
        slots = set(map(slot_of_group, found.groups))
        ends_s = time.monotonic() + (found.timeout_ms - found.age_ms) / 1000
        call.login.is_stalled = lambda: (
            time.monotonic() < ends_s and all(_has_coordinator(view, slot) for slot in slots)
        )


def _has_coordinator(view: NodeView, slot: int) -> bool:
    """Return True if a lookup would find a live node. The producer does not repeat one that fails."""
    leader = view.cluster.slots([slot])[0].leader
    return any(one.node_id == leader and one.liveness == "alive" for one in view.cluster.members)
