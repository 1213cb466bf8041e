"""Bugs that ``--bug NAME`` plants in every node, to measure what the simulation detects."""

from typing import Final

from tests.simulation.planted_bugs import (
    cloud,
    delivery,
    guarantees,
    replication,
    reverted_fixes,
    steps,
    transactions,
)
from tests.support.patching import patch_existing

BUGS: Final = {
    name: bug
    for module in (cloud, delivery, guarantees, replication, reverted_fixes, steps, transactions)
    for name, bug in module.BUGS.items()
}


def plant(name: str) -> None:
    if name not in BUGS:
        raise SystemExit(f"there is no bug {name!r}; choose from {', '.join(BUGS)}")
    patch = BUGS[name].patch
    patch_existing(patch, getattr(patch, "func", patch).__globals__)
