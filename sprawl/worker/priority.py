"""Lower the CPU priority of a worker process. An unprivileged process cannot raise it again."""

import logging
import os
import sys
from typing import Final

from sprawl.limits import WORKER_NICENESS
from sprawl.worker.work import FULL, SPARE, CpuShare

_log: Final = logging.getLogger("sprawl.worker")


def lower_priority(pid: int, share: CpuShare) -> None:
    """Lower the priority of a process, to SCHED_IDLE for ``SPARE`` or else by nice."""
    if share == FULL:
        return
    if share == SPARE and sys.platform == "linux":
        try:
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
        except OSError as error:
            # Some sandboxes do not support or allow SCHED_IDLE.
            _log.debug("SCHED_IDLE is unavailable (%s); falling back to nice", error)
        else:
            return
    ours = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, pid, ours + WORKER_NICENESS)
