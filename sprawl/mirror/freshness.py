"""Decide for how long the copier's comparisons justify the state ``current``."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from sprawl.limits import MIRROR_REPORT_TIMEOUT_S


@dataclass
class Comparison:
    """The latest attempts to compare one subject. ``note`` names a difference that will stay."""

    subject: str
    started_s: float | None = None
    note: str | None = None
    error: str | None = None
    failing_since_s: float = 0

    def succeed(self, started_s: float, note: str | None = None) -> None:
        """Record that the target has what the source had at ``started_s``."""
        self.started_s, self.note, self.error = started_s, note, None

    def fail(self, error: str) -> None:
        """Record that the clusters differ, or could not be compared."""
        if self.error is None:
            self.failing_since_s = time.monotonic()
        self.error = error


class Freshness(NamedTuple):
    """The fields of a status report that depend on comparisons."""

    current_for_s: float
    note: str | None
    error: str | None


def assess(comparisons: Iterable[Comparison], validity_s: float) -> Freshness:
    """Combine comparisons. A failure becomes an error once it has outlasted any failover."""
    now_s, left_s, error = time.monotonic(), validity_s, None
    reasons, notes = [], []
    for one in comparisons:
        age_s = validity_s if one.started_s is None else now_s - one.started_s
        left_s = min(left_s, validity_s - age_s)
        if one.error:
            reasons.append(f"{one.subject}: {one.error}")
            if now_s - one.failing_since_s > MIRROR_REPORT_TIMEOUT_S:
                error = error or reasons[-1]
        elif age_s >= validity_s:
            reasons.append(f"{one.subject}: not compared in the last {validity_s:g} s")
        elif one.note:
            notes.append(one.note)
    if reasons:
        return Freshness(0, reasons[0], error)
    return Freshness(round(left_s, 3), "; ".join(notes) or None, None)
