"""``python -m bench.micro.slots``: time slot table operations that block the event loop.

Prints the best of seven rounds in microseconds, for 3, 12 and 100 storage nodes.
"""

from collections.abc import Callable
from timeit import repeat

from bench.micro.boundary import ROUNDS
from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.quorum import missing_quorum
from sprawl.cluster.placement import PlacedNode, Placement
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.cluster.view import ClusterView


def operations(names: tuple[str, ...]) -> dict[str, Callable[[], object]]:
    """Return the operations to time, on a table that matches the placement."""
    me = names[0]
    placed = tuple(map(PlacedNode, names))
    replica_sets = ([*map(names.index, target)] for target in Placement(placed).targets)
    entries = [(replicas[0], 1, replicas, 0b111) for replicas in replica_sets]
    table = SlotTable(names, entries, 1)
    state = ClusterState(me, table=table, leader_id=me, voters=frozenset(names[:3]))
    view = ClusterView(members=(), leader_id=me, table=table)

    return {
        "group equal slots": table.groups,
        "check the quorum": lambda: missing_quorum(state, names),
        "read a new table": lambda: Assignments.of(table, me, placed),
        "count for /v1/cluster": view.slot_counts,
        "place all replicas": lambda: Placement(placed),
    }


def main() -> None:
    """Runs every operation."""
    for names in (tuple(f"n{at}" for at in range(count)) for count in (3, 12, 100)):
        for name, run in operations(names).items():
            best_s = min(repeat(run, number=1, repeat=ROUNDS))
            print(f"{len(names)} storage nodes, {name:<24} {best_s * 1e6:8.1f} µs")


if __name__ == "__main__":
    main()
