"""The invariants of elections, replica changes and dropped copies."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from sprawl.cluster.control.state_machine import State

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World


class MoveChecks:
    """Compares each committed slot table with the disks."""

    def __init__(self, world: World, committed: list[list[bytes]]) -> None:
        self._world: Final = world
        self._committed: Final = committed
        self.state = State()
        """The newest cluster metadata that any node has applied."""
        # The (node, slot, epoch) of each surplus drop.
        self._drops: set[tuple[str, int, int]] = set()

    def replicas(self, slot: int) -> list[str]:
        return [self.state.nodes[at] for at in self.state.slots[slot][2]]

    def check_state(self, state: State) -> None:
        """Check the slots whose replicas or leader a Raft command has changed."""
        before, self.state = self.state, state
        for slot, (old, new) in enumerate(zip(before.slots, state.slots, strict=False)):
            if old is new:
                continue
            for name in (state.nodes[at] for at in new[2] if at not in old[2]):
                assert (name, slot, old[1]) not in self._drops, (
                    f"{name} is promoted in slot {slot} on acks from before it dropped the slot"
                )
            if set(old[2]) != set(new[2]):
                replicas = self.replicas(slot)
                having = [name for name in replicas if self._has_synced(name, slot)]
                assert 2 * len(having) >= len(replicas), (
                    f"slot {slot} moves to {replicas}, but only {having} have its committed entries"
                )

    def check_drop(self, host: Host, slots: Iterable[int]) -> None:
        """Check that enough other nodes have synced the entries that a node drops."""
        others = [disk for disk in self._world.disks.values() if disk is not host.disk]
        for slot in slots:
            self._drops.add((host.name, slot, host.state.table.epoch(slot)))
            entries = host.disk.slots[slot]
            count = sum(disk.has(slot, len(entries) - 1, entries[-1]) for disk in others)
            assert count >= host.replicator.context.assignments.placement.copies, (
                f"{host.name} drops slot {slot}, which leaves {count} copies"
            )

    def _has_synced(self, name: str, slot: int) -> bool:
        entries = self._committed[slot]
        return not entries or self._world.disks[name].has(slot, len(entries) - 1, entries[-1])
