"""Spread versioned load reports by anti-entropy gossip. No clock or I/O.

Each round, a node exchanges reports with one peer and receives those that it lacks. A report gets a
new version only when its content changes, and is valid for as long as its node stays connected.
Two kinds of change cannot wait for gossip: a node sends a change of its health to every peer, and
new rates to the coordinator.
"""

from collections.abc import Collection
from random import Random
from typing import Annotated, Final

from msgspec import Meta, Struct

from sprawl.cluster.diagnosis import node_problems
from sprawl.cluster.load import Load
from sprawl.cluster.rates import Rates, encode_rates
from sprawl.limits import GOSSIP_REPORT_BYTES_MAX, MEMBERS_COUNT_MAX

# CPU use is noisy. Alone, it must change by this many percentage points to be reported.
_CPU_CHANGE_MIN: Final = 5


class LoadReport(Struct, frozen=True, array_like=True):
    """One version of a node's load. ``rates`` is encoded ``Rates``, or empty if it has none."""

    node_id: str
    boot: int
    version: int
    load: Load
    rates: Annotated[bytes, Meta(max_length=GOSSIP_REPORT_BYTES_MAX)]


class Exchange(Struct, frozen=True, array_like=True):
    """A request or a response. Later versions may append fields.

    Attributes:
        reports: The sender's own report and, in a response, those that the requester lacks.
        versions: The reports that the requester has, or None if it wants only the responder's.
    """

    node_time_ns: int
    reports: Annotated[tuple[LoadReport, ...], Meta(max_length=MEMBERS_COUNT_MAX)]
    versions: dict[str, int] | None = None


def health_of(load: Load) -> tuple[object, ...]:
    """Return the part of a report that decides leadership, routing and the cluster's problems."""
    return (
        load.is_in_sync,
        load.is_stuck,
        load.is_store_unreachable,
        load.lagging_followers,
        load.mtu_failures,
        load.rules_digest,
        load.snapshot_total_bytes > 0,
        [warning.name for warning in load.limit_warnings],
        [problem.code for problem in node_problems("", load)],
    )


class LoadGossip:
    """One node's copy of the load reports of its connected peers."""

    def __init__(self, node_id: str, boot: int, rng: Random) -> None:
        self.version = 0
        """The version of this node's report, or 0 before the first ``publish``."""
        self.reports: Final[dict[str, LoadReport]] = {}
        self._me: Final = node_id
        self._boot: Final = boot
        self._rng: Final = rng
        self._own: tuple[LoadReport, ...] = ()
        self._health: tuple[object, ...] = ()
        self._health_version = 0
        self._details: tuple[object, ...] = ()
        self._rates: Rates | None = None
        # For each connected peer, its boot counter and the version of our report that it has.
        self._boots: Final[dict[str, int]] = {}
        self._acked_versions: Final[dict[str, int]] = {}
        self._next_partners: list[str] = []

    def link_up(self, node_id: str, boot: int) -> None:
        """Start exchanging reports with a peer."""
        self._boots[node_id], self._acked_versions[node_id] = boot, 0

    def link_down(self, node_id: str) -> None:
        """Drop a peer's report."""
        for table in (self._boots, self._acked_versions, self.reports):
            table.pop(node_id, None)

    def version_of(self, node_id: str) -> int:
        """Return the version of a peer's report, or 0 if there is none."""
        report = self.reports.get(node_id)
        return 0 if report is None else report.version

    def publish(self, load: Load, rates: Rates | None) -> None:
        """Replace this node's report, unless nothing that peers use has changed."""
        health, details = health_of(load), (*node_problems("", load), *load.limit_warnings)
        if (health, details) == (self._health, self._details) and _are_close(rates, self._rates):
            return
        # Time orders the reports of a node that rejoins with a new directory and boot counter.
        self.version = max(self.version + 1, load.node_time_ns)
        if health != self._health:
            self._health_version = self.version
        self._health, self._details, self._rates = health, details, rates
        encoded = b"" if rates is None else encode_rates(rates)
        self._own = (LoadReport(self._me, self._boot, self.version, load, encoded),)

    def next_partner(self, excluded: Collection[str]) -> str | None:
        """Return the peer for this round's exchange, from a shuffled round-robin."""
        if not self._next_partners:
            self._next_partners = [name for name in self._boots if name not in excluded]
            self._rng.shuffle(self._next_partners)
        while self._next_partners:
            if (name := self._next_partners.pop()) in self._boots and name not in excluded:
                return name
        return None

    def outdated_peers(self, coordinator: str | None) -> list[str]:
        """Return the peers that need this node's report now. Each stays listed until it acks."""
        return [
            name
            for name, version in self._acked_versions.items()
            if version < (self.version if name == coordinator else self._health_version)
        ]

    def acknowledge(self, node_id: str, version: int) -> None:
        """Record that a peer has responded to a request with this version of our report."""
        if node_id in self._acked_versions:
            self._acked_versions[node_id] = version

    def build_request(self, now_ns: int, *, wants_all: bool) -> Exchange:
        """Build a request for the peer's report or, with ``wants_all``, for all newer reports."""
        versions = {name: one.version for name, one in self.reports.items()} if wants_all else None
        return Exchange(now_ns, self._own, versions)

    def build_response(self, node_id: str, request: Exchange, now_ns: int) -> Exchange:
        """Build the response to the request of peer ``node_id``."""
        if (versions := request.versions) is None:
            return Exchange(now_ns, self._own)
        newer = (
            report
            for name, report in self.reports.items()
            if report.version > versions.get(name, 0) and name != node_id
        )
        return Exchange(now_ns, (*self._own, *newer))

    def merge(self, exchange: Exchange) -> list[LoadReport]:
        """Store and return the new reports that come from the processes connected to this node."""
        merged = []
        for report in exchange.reports:
            is_newer = report.version > self.version_of(report.node_id)
            if is_newer and report.boot == self._boots.get(report.node_id):
                self.reports[report.node_id] = report
                merged.append(report)
        return merged


def _are_close(one: Rates | None, other: Rates | None) -> bool:
    if one is None or other is None or one is other:
        return one is other
    cpu, utilization = other.cpu_percent, other.utilization_percent
    return (
        one._replace(cpu_percent=cpu, utilization_percent=utilization) == other
        and abs(one.cpu_percent - cpu) < _CPU_CHANGE_MIN
        and abs((one.utilization_percent or 0) - (utilization or 0)) < _CPU_CHANGE_MIN
    )
