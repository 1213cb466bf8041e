"""The state of a node's clocks, as its load report carries it, and the text of each fault."""

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from sprawl.util.units import approximate_duration


class ClockFault(StrEnum):
    """Why a node does not follow its wall clock. The values are part of the peer protocol."""

    UNSTABLE = "unstable"
    SKEWED = "skewed"
    UNCONFIRMED = "unconfirmed"
    BEHIND = "behind"
    TOO_FAR_AHEAD = "too_far_ahead"
    TTLS = "ttls"
    MEMBERS = "members"


_ACCEPT: Final = "sprawlctl node clock --accept"
_SYNCHRONIZE: Final = "Synchronize the system clocks, for example with NTP."
_CORRECT_OR_ACCEPT: Final = f"Correct the system clock or, if it is right, run: {_ACCEPT}"
_TEXTS: Final[dict[str, tuple[str, str]]] = {
    ClockFault.UNSTABLE: ("keeps jumping", _SYNCHRONIZE),
    ClockFault.SKEWED: ("differs from that of most nodes", _SYNCHRONIZE),
    ClockFault.UNCONFIRMED: ("is {offset}, and no majority of the nodes confirms it", _SYNCHRONIZE),
    ClockFault.BEHIND: (
        "is {offset}, which cannot go back; if a node started with a fast clock, TTLs ended early",
        _CORRECT_OR_ACCEPT,
    ),
    ClockFault.TOO_FAR_AHEAD: ("is {offset}, which is too far to follow", _CORRECT_OR_ACCEPT),
    ClockFault.TTLS: (
        "is {offset}; a jump is unsafe: deleted topics or messages with a TTL would expire early",
        f"Correct the system clock or, if it is right, let consumers catch up and run: {_ACCEPT}",
    ),
    ClockFault.MEMBERS: (
        "is {offset}; timestamps do not follow it while a node is down",
        f"Start all nodes, or run: {_ACCEPT}",
    ),
}


class ClockReport(Struct, frozen=True, array_like=True):
    """A node's clocks. Later versions may append fields and add faults.

    Attributes:
        wall_ahead_s: How far the wall clock is ahead of node time.
        fault: A ``ClockFault``, or empty.
        has_ttls: The node stores messages with a TTL or deleted topics, or did so recently.
        has_jumped: Node time has just jumped to the wall clock of a majority.
        is_behind: Node time is behind the wall clock of a majority.
    """

    wall_ahead_s: Annotated[float, Meta(ge=-1e15, le=1e15)] = 0.0
    fault: str = ""
    has_ttls: bool = False
    has_jumped: bool = False
    is_behind: bool = False

    def describe_fault(self) -> tuple[str, str]:
        """Return the cause and the remedy."""
        cause, remedy = _TEXTS.get(self.fault, ("is {offset}", _CORRECT_OR_ACCEPT))
        direction = "ahead of" if self.wall_ahead_s > 0 else "behind"
        offset = f"{approximate_duration(round(abs(self.wall_ahead_s)))} {direction} node time"
        return "the system clock " + cause.format(offset=offset), remedy
