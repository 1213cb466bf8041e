"""The response to a step of the wall clock, given the clocks of the other members."""

import pytest

from sprawl.cluster.clock_report import ClockFault, ClockReport
from sprawl.node.clock_steps import PeerClock, decide

STEPPED = PeerClock(0, ClockReport(120))
UNCHANGED = PeerClock(0, ClockReport(0))
WITH_TTLS = PeerClock(0, ClockReport(120, has_ttls=True))
AHEAD = PeerClock(120, ClockReport(0, has_ttls=True))
JUMPED = PeerClock(120, ClockReport(0, has_jumped=True))
OLDER = PeerClock(0, None)


@pytest.mark.parametrize(
    ("wall_ahead_s", "peers", "expected"),
    [
        (3, [], (0, None, False)),
        (120, [], (0, None, True)),
        (-120, [], (0, "behind", False)),
        (8 * 86_400, [], (None, "too_far_ahead", False)),
        (120, [STEPPED, STEPPED, UNCHANGED], (0, None, True)),
        (0, [STEPPED] * 3, (120, "skewed", True)),
        (120, [UNCHANGED] * 3, (-120, "skewed", False)),
        (-120, [OLDER] * 2, (120, "skewed", False)),
        (120, [STEPPED, UNCHANGED, UNCHANGED], (None, "unconfirmed", False)),
        (120, [None, None], (None, "unconfirmed", False)),
        (120, [STEPPED, STEPPED, WITH_TTLS], (0, "ttls", False)),
        (120, [STEPPED, None], (0, "members", False)),
        (120, [STEPPED, OLDER], (0, "members", False)),
        (120, [AHEAD, AHEAD], (0, None, True)),
        (120, [AHEAD, WITH_TTLS], (0, "ttls", False)),
        (120, [JUMPED, WITH_TTLS], (0, None, True)),
    ],
)
def test_decision(wall_ahead_s, peers, expected):
    assert decide(ClockReport(wall_ahead_s), peers) == expected


def test_every_fault_has_its_own_description():
    faults = [*ClockFault, "from a later version"]
    assert len({ClockReport(120, fault).describe_fault() for fault in faults}) == len(faults)
