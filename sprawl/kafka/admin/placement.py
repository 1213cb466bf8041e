"""Compare the replicas that a client asks for with those that the slot table assigns."""

from collections.abc import Mapping, Sequence

from sprawl._native import slot_of
from sprawl.kafka.api import Call
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import REPLICAS_WANTED_COUNT


def replicas_count(call: Call) -> int:
    """Return the number of replicas that a new topic gets."""
    return min(REPLICAS_WANTED_COUNT, len(call.node.view.cluster.slots([0])[0].replicas))


def check_assignment(
    call: Call, topic: str, partitions: range, assignment: Mapping[int, Sequence[int]]
) -> None:
    """Raise Rejected unless each of the new ``partitions`` will be on the brokers assigned to it."""
    code = ErrorCode.invalid_replica_assignment
    if sorted(assignment) != list(partitions):
        detail = f"assign each of the partitions {partitions[0]} to {partitions[-1]} exactly once"
        raise Rejected(code, detail)
    count = len(assignment[partitions[0]])
    slots = call.node.view.cluster.slots([slot_of(topic, number) for number in partitions])
    for number, slot in zip(partitions, slots, strict=True):
        wanted, placed = assignment[number], [call.brokers.id_of(name) for name in slot.replicas]
        if not 0 < count == len(wanted) == len(set(wanted)):
            raise Rejected(code, "assign the same number of distinct brokers to each partition")
        if not set(wanted) <= set(placed):
            detail = f"Sprawl places partition {number} on brokers {placed}; omit the assignment"
            raise Rejected(code, detail)
