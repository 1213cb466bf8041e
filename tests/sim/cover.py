"""How much of the cores simulated lives run, as coverage.py counts it.

In: a folder, in which each process leaves what it saw. Out: a table by module, and the share of all. Invariant: a process looks before it
loads a core.
"""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from coverage import Coverage

# Percent of the lines of the cores that simulated lives run, at least.
LINES_MIN: Final = 90
_PACKAGE: Final = Path(__file__).parents[2] / "sprawl"
# What decides, without clock, socket or thread; the hosts around it are simulated themselves. Links and the forming of a cluster are
# not simulated, and what is written in Rust is run and not counted (docs/adr/0053).
CORES: Final = {
    "cluster/balance": ("balancer", "planning"),
    "cluster/control": (
        "commands",
        "consensus",
        "engine",
        "journal",
        "pysyncobj_adapters",
        "state_machine",
        "snapshot",
        "state",
        "wire",
    ),
    "cluster/gossip": (
        "member",
        "messages",
        "broadcast_queue",
        "timing",
        "probes",
        "reports",
        "roster",
        "suspicion",
        "swim",
    ),
    "cluster/membership": ("quorum",),
    "cluster/replication": (
        "connectivity",
        "context",
        "elections",
        "failover",
        "health",
        "lag",
        "leadership",
        "local_assignments",
        "messages",
        "proposals",
        "reassignment",
        "replica_placement",
        "replicator",
        "roles",
        "serving",
        "streams",
        "transfers",
    ),
    "delivery": (
        "holders",
        "live",
        "part_calls",
        "parts",
        "records",
        "registry",
        "shelf",
        "spread",
        "subscriptions",
    ),
    "log/cloud": ("building", "grants", "mover", "parts", "recorder"),
}


def _looking(folder: Path) -> "Coverage":
    from coverage import Coverage

    files = [str(_PACKAGE / room / f"{name}.py") for room in CORES for name in CORES[room]]
    return Coverage(folder / "lines", data_suffix=True, config_file=False, include=files)


def look(folder: Path) -> "Coverage":
    """Counts from now on in this process; whoever ends it calls ``stop`` and ``save``."""
    looking = _looking(folder)
    looking.start()
    return looking


def tell(folder: Path) -> float:
    """Prints what all processes saw, and which lines none of them ran; gives how many percent some did."""
    looking = _looking(folder)
    looking.combine([str(folder)])
    return looking.report(file=sys.stdout, show_missing=True)
