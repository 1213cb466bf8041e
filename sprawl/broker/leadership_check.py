"""Keep a deposed leader from rejecting a request because it lacks its successor's changes.

A write reveals a failover by failing to commit. A rejection writes nothing, so it needs a check.
"""

import time
from typing import Final

from sprawl.broker.node_view import NodeView
from sprawl.broker.peers import Peers
from sprawl.errors import SprawlError, Unavailable

_STATE_DEPENDENT_CODES: Final = frozenset(
    {
        "cursor_diverged",
        "expectation_failed",
        "group_not_empty",
        "group_not_found",
        "invalid_cursor",
        "job_batch_conflict",
        "job_batch_not_found",
        "message_not_found",
        "offset_not_found",
        "offset_out_of_range",
        "schedule_not_found",
        "stale_generation",
        "subscription_conflict",
        "subscription_not_found",
        "topic_conflict",
        "topic_not_found",
        "transaction_not_found",
        "transaction_not_open",
    }
)
# Request fields that are validated against a topic's partitions and offsets.
_STATE_DEPENDENT_LOCATIONS: Final = frozenset({"/below", "/offset", "/offsets", "/partition"})


def depends_on_replicated_state(error: SprawlError) -> bool:
    """Return whether a newer leader might accept the request that failed with ``error``."""
    return error.code in _STATE_DEPENDENT_CODES or error.location in _STATE_DEPENDENT_LOCATIONS


async def confirm_slot_table(view: NodeView, peers: Peers | None, table_epoch: int) -> None:
    """Raise Unavailable unless a quorum confirms that the slot table still has ``table_epoch``."""
    has_quorum = peers is None or await peers.confirm_leadership(time.monotonic())
    if not has_quorum or view.cluster.table_epoch != table_epoch:
        detail = "this node's data may be stale while leaders are changing; retry the request"
        raise Unavailable(detail, code="no_leader", retry_after_s=1)
