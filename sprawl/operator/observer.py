"""Collect a cluster's state from the Kubernetes API and from its nodes."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from lightkube.utils.quantity import parse_quantity

from sprawl.operator.kube import Kube
from sprawl.operator.model import RESTART_ANNOTATION, Cluster, Json, is_deleted
from sprawl.operator.node_api import NodeApi, NodeError
from sprawl.operator.state import Claim, Member, Pod, Removal, State, View


async def by_ordinal(kube: Kube, cluster: Cluster, kind: str) -> dict[int, Json]:
    """Return the cluster's pods or claims, ignoring copies that only share its label."""
    name_of = cluster.pod_name if kind == "Pod" else cluster.claim_name
    found = {}
    for resource in await kube.select(kind, cluster.selector):
        name = resource["metadata"]["name"]
        suffix = name.rpartition("-")[2]
        if suffix.isdigit() and name == name_of(int(suffix)):
            found[int(suffix)] = resource
    return dict(sorted(found.items()))


def is_ready(pod: Json) -> bool:
    """Return True if a pod passes its readiness probe and is not being deleted."""
    return _condition(pod, "Ready").get("status") == "True" and not is_deleted(pod)


async def observe(
    kube: Kube, nodes: NodeApi, resource: Json, stateful_set: Json, pods: dict[int, Json]
) -> State:
    """Return the state of the ``SprawlCluster`` in ``resource``."""
    cluster, status = Cluster.from_resource(resource), resource.get("status", {})
    rollout = stateful_set.get("status", {})
    node_ids = status.get("nodeIds", {})
    known = (
        _pod(ordinal, pod, rollout.get("updateRevision"), node_ids.get(pod["metadata"]["name"], ""))
        for ordinal, pod in pods.items()
    )
    queried = await asyncio.gather(*(_query_node(nodes, pod) for pod in known))
    recommended_nodes = None
    if "autoscaling" in cluster.spec:
        recommended_nodes = await query_recommended_nodes(nodes, queried)
    claims = await by_ordinal(kube, cluster, "PersistentVolumeClaim")
    removal = status.get("removal")
    return State(
        size=stateful_set["spec"]["replicas"],
        pods={pod.ordinal: pod for pod in queried},
        claims={ordinal: _claim(cluster, claim) for ordinal, claim in claims.items()},
        removal=Removal(removal["ordinal"], removal["nodeId"]) if removal else None,
        is_current=rollout.get("observedGeneration") == stateful_set["metadata"]["generation"],
        since_scaling_s=_age_s(status.get("lastScaleTime")),
        recommended_nodes=recommended_nodes,
    )


async def query_recommended_nodes(nodes: NodeApi, pods: Sequence[Pod]) -> int | None:
    """Return the node count that the cluster recommends, or None to suspend autoscaling."""
    if not pods or any(pod.view is None for pod in pods):
        return None
    try:
        # Any node reports on all.
        capacity = await nodes.request(pods[0].address, "GET", "/v1/capacity")
    except NodeError:
        return None
    return int(capacity["recommended_nodes"])


def _age_s(time: str | None) -> float:
    return (datetime.now(UTC) - datetime.fromisoformat(time)).total_seconds() if time else 0


def _condition(pod: Json, name: str) -> Json:
    return next((c for c in pod["status"].get("conditions", []) if c["type"] == name), {})


def _pod(ordinal: int, pod: Json, revision: str | None, node_id: str) -> Pod:
    metadata, status = pod["metadata"], pod["status"]
    containers = status.get("containerStatuses", [])
    faults = [
        container.get("state", {}).get("waiting", {}).get("reason")
        for container in (*status.get("initContainerStatuses", []), *containers)
    ]
    if is_deleted(pod):
        faults = ["Terminating"]
    return Pod(
        ordinal=ordinal,
        uid=metadata["uid"],
        address=status.get("podIP", ""),
        node_id=node_id,
        is_running=bool(containers) and all("running" in c.get("state", {}) for c in containers),
        is_ready=is_ready(pod),
        ready_s=_age_s(_condition(pod, "Ready").get("lastTransitionTime")),
        is_terminating=is_deleted(pod),
        is_outdated=metadata["labels"].get("controller-revision-hash") != revision
        or RESTART_ANNOTATION in metadata.get("annotations", {}),
        fault=next(filter(None, faults), _condition(pod, "PodScheduled").get("reason", "")),
    )


def _claim(cluster: Cluster, claim: Json) -> Claim:
    phase = claim.get("status", {}).get("phase")
    size = parse_quantity(claim["spec"]["resources"]["requests"]["storage"]) or 0
    wanted = parse_quantity(cluster.spec["storage"]["size"]) or 0
    return Claim(phase == "Lost", is_deleted(claim), phase == "Bound" and size < wanted)


async def _query_node(nodes: NodeApi, pod: Pod) -> Pod:
    if not pod.is_ready:
        return pod
    try:
        identity = await nodes.request(pod.address, "GET", "/ready")
        membership = await nodes.request(pod.address, "GET", "/v1/cluster")
        health = await nodes.request(pod.address, "GET", "/health")
    except NodeError as error:
        return replace(pod, fault=str(error))
    reassignment = membership.get("reassignment", {})
    view = View(
        cluster_id=membership["cluster_id"],
        members={
            member["node_id"]: Member(
                member["liveness"] not in ("dead", "left"),
                member["replicas"] + member.get("incoming", 0),
                member.get("feature_level", 0),
            )
            for member in membership["members"]
        },
        problems=frozenset(problem["code"] for problem in health["problems"]),
        is_reassigning=any(map(reassignment.get, ("pending_slots", "under_replicated_slots"))),
        version=membership["version"],
        upgrade=membership.get("upgrade", "none"),
    )
    return replace(pod, node_id=identity["node_id"], view=view)
