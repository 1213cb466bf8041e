"""Scripted runs in which thousands of tenants have unfinished jobs among finished ones."""

import random
from functools import partial
from pathlib import Path
from typing import Final

from tests.accounting.context import Context
from tests.accounting.deployment import Deployment
from tests.accounting.model import Model
from tests.accounting.operations.space import MANY_TENANTS, SpaceQueue
from tests.simulation.nodes import SimulatedNodes

_SETTINGS: Final = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(16 << 20)}
_FINISHED_BYTES: Final = 20 << 20


def finished_jobs_leave(nodes: SimulatedNodes, _: Path, node_count: int) -> None:
    """Finished jobs are removed without a pull, also after an edit, a restart and a failover."""
    deployment = Deployment(nodes, node_count, None, 0, settings=_SETTINGS)
    model = Model(is_cluster=deployment.is_cluster)
    context = Context(deployment, random.Random(0), model, ["finished_jobs_leave"], step=0)
    queue = SpaceQueue(context, order="key", is_fair=True)
    outage = SpaceQueue.fail_over if deployment.is_cluster else SpaceQueue.restart
    try:
        queue.run(MANY_TENANTS, _FINISHED_BYTES, SpaceQueue.keep_running)
        for change in SpaceQueue.edit, outage:
            queue.run(100, _FINISHED_BYTES, change)
    except Exception as error:
        error.add_note(context.steps[0])
        raise


SPACE_SCENARIOS: Final = {
    "finished_jobs_leave_one_node": partial(finished_jobs_leave, node_count=1),
    "finished_jobs_leave_four_nodes": partial(finished_jobs_leave, node_count=4),
}
