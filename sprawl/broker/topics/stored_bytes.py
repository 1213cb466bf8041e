"""Add up each user's stored bytes over all nodes, on the coordinator."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from sprawl.broker.operations.requests.topics import ExchangeStoredBytes

# After this time, other nodes lead and report the partitions of a node that has failed.
_REPORT_TTL_S: Final = 3


@dataclass(slots=True)
class _Report:
    """The state of one node. ``unsent`` has the users whose bytes have changed on other nodes."""

    unsent: set[str]
    by_user: Counter[str] = field(default_factory=Counter)
    sequence: int = 0
    expires_s: float = 0


class StoredBytesTotals:
    """The reports of all nodes. An incremental exchange visits only the users that have changed."""

    def __init__(self) -> None:
        self._reports: Final[dict[str, _Report]] = {}
        self._totals: Final = Counter[str]()

    def exchange(self, request: ExchangeStoredBytes, now_s: float) -> dict[str, int] | None:
        """Apply a node's report, and return the totals of the other nodes."""
        for node_id, old in list(self._reports.items()):
            if request.is_full if node_id == request.node_id else old.expires_s <= now_s:
                self._apply(self._reports.pop(node_id), dict.fromkeys(old.by_user, 0))
        if request.is_full:
            self._reports[request.node_id] = _Report(unsent=set(self._totals))
        report = self._reports.get(request.node_id)
        if report is None or not (request.is_full or request.sequence == report.sequence + 1):
            return None
        report.sequence, report.expires_s = request.sequence, now_s + _REPORT_TTL_S
        self._apply(report, request.by_user)
        users, report.unsent = report.unsent, set()
        return {user: self._totals[user] - report.by_user[user] for user in users}

    def _apply(self, report: _Report, by_user: Mapping[str, int]) -> None:
        for user, size in by_user.items():
            change = size - report.by_user[user]
            for counts in (self._totals, report.by_user):
                counts[user] += change
                if not counts[user]:
                    del counts[user]
        for other in self._reports.values():
            if other is not report:
                other.unsent.update(by_user)
