"""The zones and process groups of a simulated cluster."""

from collections.abc import Sequence
from random import Random

from sprawl.cluster.placement import PlacedNode


def draw_labels(rng: Random, names: Sequence[str]) -> dict[str, PlacedNode]:
    """Label the nodes at random. One or two process groups store as many copies of each slot."""
    zones, groups = 0, 0
    if len(names) > 3:
        zones, groups = rng.choice((*3 * [(0, 0)], (2, 0), (3, 0), (0, 1), (0, 2), (3, 3)))
    return labels(names, zones=zones, groups=groups)


def labels(names: Sequence[str], *, zones: int = 0, groups: int = 0) -> dict[str, PlacedNode]:
    """Assign the nodes to zones and process groups in turn."""
    return {
        name: PlacedNode(
            name,
            zone=f"zone{at % zones}" if zones else "",
            process_group=f"group{at % groups}" if groups else "",
        )
        for at, name in enumerate(names)
    }
