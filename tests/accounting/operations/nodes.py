"""Add, drain, replace and remove nodes."""

from tests.accounting.context import Context, NotApplicable
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_NODES_MIN, _NODES_MAX = 3, 5
_MOVE_S = 240


def restart_nodes(context: Context, *, is_graceful: bool) -> None:
    deployment = context.deployment
    context.log("SIGTERM" if is_graceful else "SIGKILL")
    for node in deployment.running:
        deployment.stop(node, is_graceful=is_graceful)
    deployment.start_stopped()
    context.record_crash(keeps_leases=is_graceful and not deployment.is_cluster)


def require_all_nodes(context: Context) -> None:
    if context.deployment.stopped:
        raise NotApplicable


@operation(1, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def join(context: Context) -> None:
    """Add an empty node, which serves requests while it receives its slots."""
    require_all_nodes(context)
    if not _NODES_MIN <= len(context.deployment.nodes) < _NODES_MAX:
        raise NotApplicable
    _add_node(context)


@operation(0.1, Uses.CLUSTER, in_rollback_test=False)
def form_cluster(context: Context) -> None:
    """Add two nodes to a single one. It is rare, because a cluster makes later steps slow."""
    if context.deployment.is_cluster:
        raise NotApplicable
    for model in context.models:
        model.is_cluster = True
    # Two nodes do not spread their leaders, so only the third one waits for that.
    _start_node(context)
    _add_node(context)


@operation(1, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def decommission(context: Context) -> None:
    """Move all replicas off a node, and remove it."""
    require_all_nodes(context)
    nodes = context.deployment.nodes
    node = context.choose(nodes if len(nodes) > _NODES_MIN else [])
    context.log(node.name)
    context.record_handover()
    context.admin.call("POST", f"/v1/cluster/members/{node.name}:decommission")

    def is_empty() -> bool:
        members = context.admin.call("GET", "/v1/cluster", node=node)["members"]
        return not any(one["replicas"] for one in members if one["node_id"] == node.name)

    context.wait_until(f"{node.name} has no replicas", is_empty, _MOVE_S)
    _remove_node(context, node)
    context.deployment.wait_until_settled()
    context.record_handover()


@operation(1, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def replace_node(context: Context) -> None:
    """Lose a node with its disk, remove it, and add an empty one, sometimes with the same id."""
    require_all_nodes(context)
    deployment = context.deployment
    node = context.choose(deployment.nodes if deployment.is_cluster else [])
    context.log(f"SIGKILL {node.name}")
    deployment.stop(node, is_graceful=False)
    context.record_crash()
    context.sleep(context.random.uniform(0, 3))
    _remove_node(context, node)
    _add_node(context, context.random.choice([node.name, ""]))


@operation(3, Uses.NODES, Needs.CLUSTER, in_rollback_test=False)
def drain_node(context: Context) -> None:
    """Transfer a node's leadership, and restart the node so that it gets it back."""
    require_all_nodes(context)
    deployment = context.deployment
    node = context.choose(deployment.nodes if deployment.is_cluster else [])
    context.log(node.name)
    context.admin.call("POST", f"/v1/cluster/members/{node.name}:drain")
    context.record_handover()
    context.sleep(context.random.uniform(0, 2))
    deployment.stop(node, is_graceful=True)
    deployment.start_stopped()
    context.record_handover()


def _start_node(context: Context, name: str = "") -> None:
    node = context.deployment.add_node(name=name)
    context.log(f"{node.name} joins")
    context.record_handover()
    until(node.is_ready, f"{node.name} is ready", interval_s=0.2)


def _add_node(context: Context, name: str = "") -> None:
    _start_node(context, name)
    context.sleep(context.random.uniform(0, 3))
    context.deployment.wait_until_settled()
    context.record_handover()


def _remove_node(context: Context, node: NodeProcess) -> None:
    deployment = context.deployment
    deployment.nodes.remove(node)
    if node in deployment.stopped:
        deployment.stopped.remove(node)
    path = f"/v1/cluster/members/{node.name}:remove"
    deployment.call("POST", path, if_repeated=(404,))
    node.kill()
