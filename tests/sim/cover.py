"""Measures the simulation's line coverage of the cluster's state machines.

Each worker must start measuring before it imports them.
"""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from coverage import Coverage

# The minimum line coverage, in percent.
LINES_MIN: Final = 90
_PACKAGE: Final = Path(__file__).parents[2] / "sprawl"
# The modules without I/O. Their drivers, links and bootstrap are replaced or not simulated, and
# Rust code runs but is not measured.
CORES: Final = {
    "cluster": ("placement", "surplus"),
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
        "timing",
        "probes",
        "roster",
        "suspicion",
        "swim",
    ),
    "cluster/membership": ("quorum",),
    "cluster/replication": (
        "context",
        "failover",
        "isolation",
        "lag",
        "local_assignments",
        "messages",
        "metadata",
        "reassignment",
        "replicator",
        "roles",
        "serving",
        "snapshot_sources",
        "snapshot_receiver",
        "streams",
    ),
    "cluster/replication/leadership": (
        "connectivity",
        "elections",
        "health",
        "policy",
        "preferred_leaders",
        "proposals",
        "replica_placement",
        "transfers",
    ),
}


def measured_files() -> list[Path]:
    """Return the source files of ``CORES``."""
    return [_PACKAGE / package / f"{name}.py" for package in CORES for name in CORES[package]]


def _new_coverage(folder: Path) -> Coverage:
    from coverage import Coverage

    files = list(map(str, measured_files()))
    return Coverage(folder / "lines", data_suffix=True, config_file=False, include=files)


def start_coverage(folder: Path) -> Coverage:
    """Start measuring in this process. The caller must call ``stop`` and ``save``."""
    measurement = _new_coverage(folder)
    measurement.start()
    return measurement


def report_coverage(folder: Path) -> float:
    """Print the combined coverage with the missed lines, and return the total percentage."""
    measurement = _new_coverage(folder)
    measurement.combine([str(folder)])
    return measurement.report(file=sys.stdout, show_missing=True)
