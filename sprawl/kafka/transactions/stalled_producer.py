"""Detect a librdkafka producer that waits forever in ``send_offsets_to_transaction``.

librdkafka keeps a group's coordinator cached after a Metadata response has omitted that broker. It
never connects to it again, and looks up another only when one of its connections opens or closes.
Closing the idle connection to the transaction coordinator therefore lets the producer continue.
"""

from typing import Final

from sprawl.delivery.groups.offsets import slot_of_group
from sprawl.kafka.api import Call

# The only version of AddOffsetsToTxn that librdkafka sends.
_LIBRDKAFKA_VERSION: Final = 0


def expect_offset_commit(call: Call) -> None:
    """Mark the connection of a successful AddOffsetsToTxn as stalled until the offsets follow."""
    view = call.node.view
    if call.version != _LIBRDKAFKA_VERSION or len(view.cluster.members) == 1:
        return
    sent = call.node.transactions.coordinator.watch_offsets(call.request.transactional_id)
    slot = slot_of_group(call.request.group_id)

    def is_stalled() -> bool:
        if sent.is_set():
            return False
        # The producer does not repeat a lookup that fails, so the group must have a coordinator.
        leader = view.cluster.slots([slot])[0].leader
        return any(
            one.node_id == leader and one.liveness == "alive" for one in view.cluster.members
        )

    call.login.is_stalled = is_stalled
