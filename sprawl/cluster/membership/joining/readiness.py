"""Hold back ``/ready`` until a new cluster replicates.

A cluster is bootstrapped on one node, and the others become replicas a second or two after they
join. A message published in between has a single copy. The bootstrap node therefore waits for the
nodes it saw during discovery, and a joining node waits for itself.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.cluster.placement import placement_of
from sprawl.limits import REPLICAS_WANTED_COUNT

_log: Final = logging.getLogger("sprawl.cluster")

# A peer that died after discovery must not keep a working node out of its load balancer.
_TIMEOUT_S: Final = 15.0
_POLL_S: Final = 0.05


def is_replicated(state: ClusterState, expected: set[str]) -> bool:
    """Return True if the Raft voters and every slot's replica set are ready for traffic.

    Each set must have at least three nodes or include all of the ``expected`` node ids.
    """
    if state.table is None:
        return False
    index = state.slot_index
    placement = placement_of(state.placement)
    if placement.is_sharded and placement.copies < REPLICAS_WANTED_COUNT:
        # The processes of one or two hosts.
        return expected <= placement.node_ids and min(index.by_replica_count) >= placement.copies
    undersized = sum(
        slots for count, slots in index.by_replica_count.items() if count < REPLICAS_WANTED_COUNT
    )
    if any(undersized & ~index.by_replica.get(name, 0) for name in expected):
        return False
    return len(state.voters) >= REPLICAS_WANTED_COUNT or expected <= state.voters


async def wait_for_replicas(
    expected: set[str], state: Callable[[], ClusterState], exempt: Callable[[], Collection[str]]
) -> None:
    """Wait until the ``expected`` nodes that are not ``exempt`` replicate; warn on a timeout."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            while not is_replicated(state(), expected.difference(exempt())):  # noqa: ASYNC110 # two sources, no common event
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        _log.warning(
            "Replication to %s is incomplete after %g s; reporting ready with fewer replicas",
            ", ".join(sorted(expected)),
            _TIMEOUT_S,
        )
