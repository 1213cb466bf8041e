"""``python -m bench.micro.slots``: time slot table operations that block the event loop.

Prints the best of seven rounds in microseconds, for three and for four storage nodes.
"""

from collections.abc import Callable
from timeit import repeat

from bench.micro.boundary import ROUNDS
from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.quorum import missing_quorum
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.cluster.replication.reassignment import ring_replicas, target_replicas
from sprawl.cluster.view import ClusterView


def operations(names: tuple[str, ...]) -> dict[str, Callable[[], object]]:
    """Return the operations to time, on a table in which the first node leads every slot."""
    me = names[0]
    entries = [
        (0, 1, [*map(names.index, replicas)], 0b111) for replicas in target_replicas(names, me)
    ]
    table = SlotTable(names, entries, 1)
    state = ClusterState(me, table=table, leader_id=me, voters=frozenset(names[:3]))
    view = ClusterView(members=(), leader_id=me, table=table)

    def place() -> object:
        ring_replicas.cache_clear()
        target_replicas.cache_clear()
        return target_replicas(names, me)

    return {
        "group equal slots": table.groups,
        "check the quorum": lambda: missing_quorum(state, names),
        "read a new table": lambda: Assignments.of(table, me),
        "count for /v1/cluster": view.slot_counts,
        "place all replicas": place,
    }


def main() -> None:
    """Runs every operation."""
    for names in (tuple("abc"), tuple("abcd")):
        for name, run in operations(names).items():
            best_s = min(repeat(run, number=1, repeat=ROUNDS))
            print(f"{len(names)} storage nodes, {name:<24} {best_s * 1e6:8.1f} µs")


if __name__ == "__main__":
    main()
