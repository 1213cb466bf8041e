"""Bugs that ``--bug NAME`` plants in every node, to measure what the simulation detects."""

from typing import Final

from sprawl.delivery.subscriptions import progress_writer
from tests.sim.planted import BUGS as REPLICATION_BUGS
from tests.sim.planted_transactions import TRANSACTION_BUGS
from tests.simulation.planted_reverts import REVERTED_FIXES
from tests.support.patching import patch_existing


def _progress_lost() -> None:
    """No subscription stores its progress."""
    progress_writer.write_progress = lambda *_: None


BUGS: Final = {"progress-lost": _progress_lost, **REPLICATION_BUGS, **TRANSACTION_BUGS, **REVERTED_FIXES}
"""The bugs of ``tests/sim`` that patch its own wiring have no effect here."""


def plant(name: str) -> None:
    if name not in BUGS:
        raise SystemExit(f"there is no bug {name!r}; choose from {', '.join(BUGS)}")
    patch_existing(BUGS[name], getattr(BUGS[name], "func", BUGS[name]).__globals__)
