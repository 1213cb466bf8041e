"""Describe a cluster's versions and feature levels, and decide whether to finalize an upgrade.

``spec.finalizeVersion`` names a version instead of being a flag. If it stays set, it therefore cannot
finalize a later upgrade.
"""

from sprawl.operator.model import Cluster, Json
from sprawl.operator.state import Pod, State


def is_finalization_requested(cluster: Cluster, state: State) -> bool:
    """Return whether every node runs the version to finalize, and one reports unfinished work.

    A node's view of its peers' versions can be stale, so the request itself checks those.
    """
    return _versions(state) == [cluster.spec.get("finalizeVersion")] and any(
        view.upgrade != "none" for view in state.views
    )


def pending_advice(state: State) -> str:
    """Return how to finalize the pending upgrade, or "" if there is none."""
    if _phase(state) != "Pending":
        return ""
    return f"to finalize the upgrade, set spec.finalizeVersion to {_versions(state)[0]}"


def status_fields(cluster: Cluster, state: State) -> Json:
    """Return the status fields about versions. They keep their values while no node responds."""
    if not state.views:
        return {}
    nodes = [_describe_node(cluster, state, pod) for pod in state.pods.values()]
    levels = [node["featureLevel"] for node in nodes if "featureLevel" in node]
    return {
        "version": ",".join(_versions(state)),
        "featureLevel": min(levels, default=None),
        "upgrade": _phase(state),
        "nodes": nodes,
        # A printer column cannot show a list.
        "nodeSummary": ",".join(
            f"{node['pod']}={node.get('version', '?')}/{node.get('featureLevel', '?')}"
            for node in nodes
        ),
    }


def _versions(state: State) -> list[str]:
    return sorted({view.version for view in state.views})


def _phase(state: State) -> str:
    reported = {view.upgrade for view in state.views}
    if len(_versions(state)) > 1:
        return "InProgress"
    if reported == {"pending"}:
        return "Pending"
    return "InProgress" if reported - {"none"} else "None"


def _describe_node(cluster: Cluster, state: State, pod: Pod) -> Json:
    """Omit the version of a node that does not respond, and a level that no node reports."""
    node: Json = {"pod": cluster.pod_name(pod.ordinal)}
    if pod.view:
        node["version"] = pod.view.version
    # A level only rises, so the highest report is the latest.
    if level := max((one.feature_level for one in state.reports_of(pod.node_id)), default=0):
        node["featureLevel"] = level
    return node
