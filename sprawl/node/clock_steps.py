"""Decide how a node responds to a step of the wall clock. This module performs no I/O.

The *reference time* is the wall clock of a majority of the members. Delivery times and schedules
follow it at once, which deletes nothing. Node time jumps to it only if that shortens no TTL, because a
correction and a wrong clock look the same.

Expiry times are part of the stored messages, and a jump cannot be undone, so it also needs a
response from every member. Nodes jump within seconds of each other, so a first message with a TTL
that arrives in those seconds can expire early.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from sprawl.cluster.clock_report import ClockFault, ClockReport
from sprawl.limits import CLOCK_DIFFERENCE_S_MAX, CLOCK_FOLLOWED_STEP_S_MAX


class PeerClock(NamedTuple):
    """How far a peer's node time is ahead of this node's."""

    node_ahead_s: float
    report: ClockReport | None

    @property
    def wall_ahead_s(self) -> float:
        """How far the peer's wall clock is ahead of this node's time."""
        return self.node_ahead_s + (self.report.wall_ahead_s if self.report else 0)


class Decision(NamedTuple):
    """The response to a stable wall clock.

    Attributes:
        correction_s: What to add to the wall clock for the reference time. None if there is none.
        may_jump: Whether node time may advance to the reference time.
    """

    correction_s: float | None
    fault: ClockFault | None = None
    may_jump: bool = False

    @property
    def has_majority(self) -> bool:
        """Whether a majority of the members agrees with the corrected wall clock."""
        return self.correction_s is not None or self.fault is ClockFault.TOO_FAR_AHEAD


UNDECIDED: Final = Decision(None)


def decide(own: ClockReport, peers: Sequence[PeerClock | None]) -> Decision:
    """Compare this node's clocks with those of all other members. None is one that did not respond."""
    known = [peer for peer in peers if peer is not None]
    walls_s = [own.wall_ahead_s, *(peer.wall_ahead_s for peer in known)]

    def is_majority(ahead_s: float, clocks_s: Sequence[float]) -> bool:
        return 2 * sum(_agree(ahead_s, other_s) for other_s in clocks_s) > len(peers) + 1

    ahead_s = next((wall_s for wall_s in walls_s if is_majority(wall_s, walls_s)), None)
    if ahead_s is None:
        return Decision(None, None if _agree(own.wall_ahead_s, 0) else ClockFault.UNCONFIRMED)
    correction_s = ahead_s - own.wall_ahead_s
    skew = ClockFault.SKEWED if correction_s else None
    if ahead_s <= CLOCK_DIFFERENCE_S_MAX:
        return Decision(correction_s, skew or (None if _agree(ahead_s, 0) else ClockFault.BEHIND))
    # Replication would advance node time anyway.
    is_joining = is_majority(ahead_s, [peer.node_ahead_s for peer in known]) or any(
        peer.report and peer.report.has_jumped and _agree(ahead_s, peer.node_ahead_s)
        for peer in known
    )
    obstacle = None if is_joining else _obstacle_to_jump(ahead_s, own, peers)
    if obstacle is ClockFault.TOO_FAR_AHEAD:
        return Decision(None, skew or obstacle)
    return Decision(correction_s, skew or obstacle, may_jump=obstacle is None)


def _obstacle_to_jump(
    ahead_s: float, own: ClockReport, peers: Sequence[PeerClock | None]
) -> ClockFault | None:
    reports = [own, *(peer.report if peer else None for peer in peers)]
    if ahead_s > CLOCK_FOLLOWED_STEP_S_MAX:
        return ClockFault.TOO_FAR_AHEAD
    if any(report and report.has_ttls for report in reports):
        return ClockFault.TTLS
    return ClockFault.MEMBERS if None in reports else None


def _agree(one_s: float, other_s: float) -> bool:
    return abs(one_s - other_s) <= CLOCK_DIFFERENCE_S_MAX
