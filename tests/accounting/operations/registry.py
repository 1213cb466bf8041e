"""The table of operations, and the rules by which they overlap."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Flag, auto

from tests.accounting.context import Context

Operation = Callable[[Context], None]


class Uses(Flag):
    """The resources that an operation needs for itself. Operations that need the same thing run in turn."""

    PRODUCER = auto()
    """It adds messages to its user's topics."""
    CONSUMER = auto()
    """It changes its user's subscriptions or groups."""
    NODES = auto()
    """It starts or stops nodes, or needs them to keep running."""
    TIERS = auto()
    """It moves or rewrites stored data."""
    CONVERGED = auto()
    """It starts from a checked model, so it comes before the user's other changes in a group."""
    ALONE = auto()
    """It overlaps with nothing."""
    USER = PRODUCER | CONSUMER
    CLUSTER = NODES | TIERS


class Needs(Flag):
    """The features that a deployment must have for an operation to apply."""

    NOTHING = 0
    CLUSTER = auto()
    BUCKET = auto()
    AUTHENTICATION = auto()


@dataclass(frozen=True)
class Entry:
    """An operation with its relative frequency."""

    function: Operation
    weight: float = 0
    uses: Uses = Uses.USER | Uses.CLUSTER | Uses.CONVERGED
    needs: Needs = Needs.NOTHING


ENTRIES: dict[str, Entry] = {}
"""Every operation, by name."""

OPERATIONS: list[Operation] = []
"""The operations that the rollback test runs in every CI run, below the newest feature level."""


def operation(
    weight: float,
    uses: Uses = Entry.uses,
    needs: Needs = Needs.NOTHING,
    *,
    in_rollback_test: bool = True,
) -> Callable[[Operation], Operation]:
    """Register an operation. It must change nothing visible unless it uses part of ``USER``."""

    def register(function: Operation) -> Operation:
        ENTRIES[function.__name__] = Entry(function, weight, uses, needs)
        if in_rollback_test:
            OPERATIONS.append(function)
        return function

    return register


def entry_of(function: Operation) -> Entry:
    """Return the entry of an operation, or the default for a step that a test defines itself."""
    return next((one for one in ENTRIES.values() if one.function is function), Entry(function))
