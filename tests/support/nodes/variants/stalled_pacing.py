"""A node whose paced uploads sleep until they are expedited. Also its worker's handler module."""

import logging

from sprawl.cloud.upload import worker
from sprawl.worker import pacing

STALLED = "a paced upload is stalled"


def handlers():
    pacing.WORKER_PACED_BURST_NS = 0
    create_pause = pacing.Pacer._create_pause

    def log_and_create_pause(self, generation, _cpu_percent):
        logging.getLogger("sprawl.worker").warning(STALLED)
        return create_pause(self, generation, 1e-7)

    pacing.Pacer._create_pause = log_and_create_pause
    return worker.handlers()


if __name__ == "__main__":
    from sprawl.cli.node import main
    from sprawl.cloud.plan import planner
    from sprawl.cloud.upload import builder
    from sprawl.node import store_check
    from tests.support.nodes.variants import timers

    timers.tolerate_stalls()
    planner.CLOUD_PACED_S_MAX = builder.CLOUD_BUILD_TIMEOUT_S = 3_600
    store_check.WORK_MODULE = __spec__.name
    raise SystemExit(main())
