"""Describe a cluster's versions and feature levels, and decide whether to start or finalize an upgrade.

``spec.finalizeVersion`` names a version instead of being a flag. If it stays set, it therefore cannot
finalize a later upgrade.
"""

from collections.abc import Iterable
from dataclasses import replace

from sprawl.common.features import BASE_FEATURE_LEVEL, BASE_RELEASE
from sprawl.operator.model import Cluster, Json
from sprawl.operator.state import Pod, State


def hold_image(resource: Json, stateful_set: Json | None, pods: Iterable[Json]) -> Cluster:
    """Return the cluster to apply, which keeps its image if a rolling upgrade is impossible.

    The pod template must not change, because any pod that is recreated would start the new image.
    A cluster whose pods are all stopped can take any image, and so can one that has never run.
    """
    cluster, status = Cluster.from_resource(resource), resource.get("status", {})
    # A node before 0.6.0 reports no level.
    is_too_old = status.get("nodeIds") and status.get("featureLevel", 0) < BASE_FEATURE_LEVEL
    if stateful_set and is_too_old and any(map(_is_running, pods)):
        image = stateful_set["spec"]["template"]["spec"]["containers"][0]["image"]
        return replace(cluster, spec=cluster.spec | {"image": image})
    return cluster


def _is_running(pod: Json) -> bool:
    """Return whether a pod's node runs. A pod in a crash loop has the phase ``Running`` too."""
    containers = pod["status"].get("containerStatuses", [])
    is_waiting = any("waiting" in container.get("state", {}) for container in containers)
    return pod["status"].get("phase") == "Running" and not is_waiting


def describe_refusal(image: str) -> str:
    """Explain why ``hold_image`` has not applied ``image``, and what to do."""
    return (
        f"image {image} is not applied, because the cluster is below feature level "
        f"{BASE_FEATURE_LEVEL} and cannot be upgraded one pod at a time. If every node runs "
        f"{BASE_RELEASE}, set spec.finalizeVersion to {BASE_RELEASE}. Otherwise, upgrade to "
        f"{BASE_RELEASE} with the operator of that version, or stop this operator, scale the "
        "StatefulSet to 0, and start the operator again when all pods are gone"
    )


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
