"""The effects of removing a member, accepting data loss and accepting a clock."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from sprawl.broker.effects.model import Effect, Effects
from sprawl.broker.node_view import ClockState
from sprawl.cluster.view import SlotView
from sprawl.system.clock import SECOND_NS
from sprawl.util.units import approximate_duration

_SPLIT_BRAIN_WARNING: Final = (
    "the cluster continues without contacting {0}: make sure that {0} is stopped and never force "
    "removal on both nodes or both sides of a network partition because their logs would diverge "
    "and one side's messages would be lost"
)
_LAST_COPY_WARNING: Final = (
    "messages stored only on {0} and other lost nodes are lost permanently; transactions that "
    "were open can lose messages too; a removal without force checks for such messages"
)


def preview_member_removal(node_id: str, slots: Iterable[SlotView], *, is_forced: bool) -> Effects:
    """Return the effects of removing a member, given all slots."""
    effects = Effects([Effect("stop", "node", describe_removal(node_id, Counter(slots)), node_id)])
    if is_forced:
        effects.add(
            Effect("delete", "node", _LAST_COPY_WARNING.format(node_id), node_id),
            Effect("stop", "node", _SPLIT_BRAIN_WARNING.format(node_id), node_id),
        )
    return effects


def describe_removal(node_id: str, table: Mapping[SlotView, int]) -> str:
    """Describe the risk of data loss from removing ``node_id``. ``table`` counts equal slots."""
    assigned = {slot: count for slot, count in table.items() if node_id in slot.replicas}
    if not assigned:
        return f"{node_id} stores no messages so none will be lost"
    if alone := sum(count for slot, count in assigned.items() if len(slot.replicas) == 1):
        return (
            f"{node_id} is the only replica of {alone} slots: the cluster will reject "
            "its removal unless it is forced"
        )
    if missing := {name for slot in assigned for name in _lagging_replicas(node_id, slot)}:
        return (
            f"{' and '.join(sorted(missing))} is out of sync and without {node_id} there would "
            "be no majority: the cluster rejects the removal while the lagging replica "
            "is unreachable unless it is forced"
        )
    left = min(len({*slot.in_sync} - {node_id}) for slot in assigned)
    others = "1 other node has" if left == 1 else f"{left} other nodes have"
    count = sum(assigned.values())
    text = f"{node_id} is a replica of {count} slots; {others} their acknowledged messages"
    if left == 1:
        text += "; they will be lost if that node is also lost"
    if any(slot.leader == node_id for slot in assigned):
        text += (
            f"; messages that {node_id} recently acknowledged with memory durability may be lost"
        )
    return text


def _lagging_replicas(node_id: str, slot: SlotView) -> set[str]:
    """Return the lagging replicas if removing in-sync ``node_id`` leaves no in-sync majority."""
    others, in_sync = {*slot.replicas} - {node_id}, {*slot.in_sync} - {node_id}
    return (
        others - in_sync if node_id in slot.in_sync and 2 * len(in_sync) <= len(others) else set()
    )


def preview_data_loss(slots_count: int) -> Effects:
    """Return the effects of accepting data loss while this many slots have no leader."""
    text = (
        f"{slots_count} slots have no leader: those that wait for corrupt logs continue without "
        "the messages that only these logs had and can lose those of the transactions that were "
        "open"
    )
    return Effects([Effect("delete", "cluster", text)] if slots_count else [])


def preview_clock_accept(clock: ClockState) -> Effects:
    """Return the effects of adopting the wall clock."""
    if (step_s := (clock.wall_ns - clock.node_ns) / SECOND_NS) < 1:
        return Effects()
    text = (
        f"node time advances by {approximate_duration(step_s)}: retention and TTLs delete "
        "an unknown number of messages that become too old"
    )
    return Effects([Effect("unknown", "node", text)])
