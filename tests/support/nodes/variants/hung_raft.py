"""A node whose Raft thread hangs while its data directory contains the file ``hang``.

Followers wait an hour for a live leader, so only the watchdog can cause the election.
"""

import sys
import time
from unittest import mock

from sprawl.cli.node import main
from sprawl.cluster.control import Control
from tests.support.nodes.variants.timers import set_constant

_take_work = Control._take_work


def _take_work_and_hang(control, consensus):
    is_running = _take_work(control, consensus)
    control.watchdog.start_iteration()
    while control._folder.with_name("hang").exists():
        time.sleep(0.05)
    return is_running


mock.patch.object(Control, "_take_work", _take_work_and_hang).start()
set_constant("cluster.control.quiescence._MISSED_HEARTBEATS_MAX", 3_600)
set_constant("cluster.membership.raft_liveness._TOLERANCE_NS", 0)

if __name__ == "__main__":
    sys.exit(main())
