"""Faults of one node's host: a lost disk and a wrong clock."""

import shutil
from contextlib import suppress

import httpx

from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Violation
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.support.nodes.process import NodeProcess

_SEEDS = "SPRAWL_CLUSTER_SEEDS"
_OFFSETS_S = (-86_400, -240, 30, 240, 3_600, 86_400)


@operation(1, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def wipe_node(context: Context) -> None:
    """Restart a node with an empty disk, as a supervisor would, and then replace its member."""
    deployment, node = context.deployment, _choose_node(context)
    if context.random.random() < 0.5:
        node.settings.pop(_SEEDS, None)
    context.log(f"SIGKILL {node.name}, {'with' if _SEEDS in node.settings else 'without'} seeds")
    deployment.stop(node, is_graceful=False)
    context.record_crash()
    shutil.rmtree(node.directory)
    context.sleep(context.random.uniform(0, 5))
    headers = {"Authorization": f"Bearer {deployment.admin.token}"} if deployment.admin else {}
    for _ in range(8):
        if not node.is_running():
            node.spawn()
        with suppress(httpx.TransportError):
            if httpx.post(f"{node.url}/v1/topics/lost/messages", headers=headers).is_success:
                raise Violation(f"{node.name} acknowledged a write outside its cluster")
        context.sleep(context.random.uniform(0, 0.3))
    node.kill()
    deployment.call("POST", f"/v1/cluster/members/{node.name}:remove", if_repeated=(404,))
    node.settings[_SEEDS] = ",".join(f"{one.address}:{one.bind_port}" for one in deployment.running)
    deployment.start_stopped()
    context.record_handover()


@operation(1.5, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def skew_clock(context: Context) -> None:
    """Give one node a wrong clock for a while, with or without a restart. Nothing may expire."""
    deployment, node = context.deployment, _choose_node(context)
    offset_s, restarts = context.choose(_OFFSETS_S), context.choose([True, False])
    context.log(f"{node.name} by {offset_s} s{', with SIGKILL' if restarts else ''}")
    deployment.set_clock_offset(node, offset_s)
    if restarts:
        deployment.stop(node, is_graceful=False)
        context.record_crash()
        deployment.start_stopped()
        context.record_handover()
    context.sleep(context.random.uniform(5, 20))
    deployment.set_clock_offset(node, 0)


def _choose_node(context: Context) -> NodeProcess:
    require_all_nodes(context)
    deployment = context.deployment
    if not deployment.is_simulated or len(deployment.running) < 3:
        raise NotApplicable
    return context.choose(deployment.running)
