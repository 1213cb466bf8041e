"""Print a subscription. The table uses the state names of ``message explain``; JSON keeps the API's."""

from typing import Any, Final

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.documents import document_of
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.client.subscriptions import SubscriptionDetails

STATES: Final = ("waiting", "delayed", "blocked", "leased", "dead_lettered")
"""The states of an unsettled message."""

# Counters that ``states`` replaces.
_REPLACED_FIELDS: Final = frozenset({*STATES, "in_flight", "held", "dead", "states"})
_PARTITION_LABELS: Final = {"in_flight": "leased"}


def print_subscription(details: SubscriptionDetails, output: str) -> None:
    """Print a subscription's settings and counters, followed by its diagnosis."""
    row = document_of(details)
    if output != "table":
        out.record(row, output)
        return
    del row["diagnosis"]
    out.record(_with_state_names(row), output)
    if (found := details.diagnosis) is not None:
        detail, action = escape_line(found.detail), escape_line(found.action)
        out.line(f"\n{found.severity.upper()} {found.code}: {detail}\n  {action}")


def _with_state_names(row: dict[str, Any]) -> dict[str, Any]:
    table = {}
    for name, value in row.items():
        if name not in _REPLACED_FIELDS:
            table[name] = value
        if name == "backlog":
            table["due"] = row["due"]
            table |= {state: row["states"][state] for state in STATES}
    estimated = [name for name in row["estimated"] if name in table and name not in STATES]
    table["estimated"] = estimated if row["states"]["exact"] else [*estimated, *STATES[:3]]
    table["partitions"] = [
        {
            _PARTITION_LABELS.get(name, name): value
            for name, value in partition.items()
            if name in _PARTITION_LABELS or name not in _REPLACED_FIELDS
        }
        for partition in row["partitions"]
    ]
    return table
