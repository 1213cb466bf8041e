"""Row T3: after a reboot, the monotonic clock starts near zero or years ahead.

The node runs in a time namespace. TTL and retention are one hour and only seconds really pass, so
no message may be removed.
"""

import time

import httpx
import pytest

from tests.faults.clock_node import Node
from tests.faults.faults import Reboot
from tests.faults.harness import Harness, note_result, per_form

pytestmark = [
    pytest.mark.fault,
    pytest.mark.T3,
    pytest.mark.timeout(3_600),
    pytest.mark.needs("time-namespace"),
]

_HOUR_S = 3_600
_YEARS_S = 10 * 365 * 86_400
_COUNT = 20


def test_a_monotonic_clock_reset_removes_nothing(harness: Harness) -> None:
    with httpx.Client(base_url=harness.node.url, timeout=60) as http:
        node = Node(harness, http)
        workload = harness.clients(ttl_share=0.2, ttl_s=_HOUR_S)
        workload.make_topics()
        workload.start()
        count = per_form(1, 2, 20)
        for _ in range(count):
            # Simulate an uptime of one second, then of years.
            for ahead_s in (1 - int(time.monotonic()), _YEARS_S):
                workload.wait_for(200)
                fault = Reboot(harness.history, ahead_s)
                with fault.active(harness.node):
                    harness.node.start()
                assert (node.held("ttl"), node.held("retention")) == (_COUNT, _COUNT)
                assert not node.clock()["suspect"], node.clock()
        workload.wait_for(200)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()
    figures = {"reboots": 2 * count, "acknowledged": workload.acked_count, "lost": 0}
    note_result("T3", "monotone clock elsewhere after a restart", harness.seed, figures)
