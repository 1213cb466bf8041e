"""Print a message's explanation and a job's attempts and timeline for people."""

from collections.abc import Sequence
from typing import Final

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.client.explain import Attempt, DeliveryExplanation, Explanation
from sprawl.client.job_timeline import TimelineEntry
from sprawl.util.text import without_traceback

_STORAGE_FIELDS: Final = (
    "partition",
    "offset",
    "tier",
    "leader",
    "replicas",
    "isr",
    "expires",
    "expires_by",
)
_ENTRY_DETAILS: Final = ("attempt", "signal", "until", "job_batch")


def print_explanation(found: Explanation, *, with_storage: bool) -> None:
    """Print the state in each subscription, and then the message."""
    for one in found.subscriptions:
        _print_delivery(one)
    if not found.subscriptions:
        out.line("no subscription reads its topic\n")
    elif omitted := found.subscriptions_count - len(found.subscriptions):
        out.line(f"and {omitted} more subscriptions; select one with --subscription\n")
    names = "id", "publisher_id", "task", "topic", "timestamp", "hidden_by", "schedule"
    row = {name: value for name in (*names, "expects_reply") if (value := getattr(found, name))}
    if with_storage:
        row |= {name: getattr(found, name) for name in _STORAGE_FIELDS}
    out.record(row, "table")


def attempt_rows(history: Sequence[Attempt]) -> list[dict[str, object]]:
    """Convert a job's history to the rows of a table."""
    return [
        {
            "attempt": one.attempt,
            "outcome": one.outcome,
            "started": one.started,
            "ended": one.ended,
            "worker": one.worker,
            "error": one.error and without_traceback(one.error),
        }
        for one in history
    ]


def timeline_rows(entries: Sequence[TimelineEntry]) -> list[dict[str, object]]:
    """Convert a job's timeline to the rows of a table, without the columns that are empty."""
    rows = []
    for one in entries:
        row: dict[str, object] = {"at": one.at, "kind": one.kind, "name": one.name}
        details = {name: getattr(one, name) for name in _ENTRY_DETAILS}
        details["value"] = None if one.value is None else out.encoded(one.value)
        rows.append(row | {name: value for name, value in details.items() if value})
    return rows


def _print_delivery(found: DeliveryExplanation) -> None:
    facts = {
        "attempts": found.attempts,
        "until": found.until,
        "dead letter": found.dead_letter,
        "progress": found.progress_at and out.encoded(found.progress),
    }
    known = "".join(f", {label} {value}" for label, value in facts.items() if value)
    out.line(escape_line(f"{found.subscription}: {found.state}{known}"))
    out.line(f"  {escape_line(found.reason)}")
    for one in found.history:
        if one.outcome in {"failed", "expired"}:
            worker = f" on {one.worker}" if one.worker else ""
            error = f": {without_traceback(one.error)}" if one.error else ""
            text = f"attempt {one.attempt} {one.outcome} at {one.ended}{worker}{error}"
            out.line(f"  {escape_line(text)}")
    out.line("")
