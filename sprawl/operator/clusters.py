"""Reconcile a ``SprawlCluster``: apply its resources, observe it, and execute one planned step."""

from datetime import UTC, datetime
from urllib.parse import quote

import aiohttp
from lightkube import ApiError

from sprawl.common.model import TENANT_PROBLEMS
from sprawl.limits import REPLICAS_WANTED_COUNT
from sprawl.operator import credentials, manifests, upgrades
from sprawl.operator.kube import Kube
from sprawl.operator.model import (
    CLUSTER_LABEL,
    RESTART_ANNOTATION,
    ZONE_ANNOTATION,
    ZONE_LABEL,
    Cluster,
    Json,
    ReconcileError,
    is_deleted,
)
from sprawl.operator.node_api import NodeApi, NodeError
from sprawl.operator.observer import by_ordinal, observe
from sprawl.operator.planner import Action, Step, bounded_replicas, max_unavailable, plan
from sprawl.operator.pod_template import pod_template
from sprawl.operator.state import State
from sprawl.operator.status import Condition, report, timestamp


async def reconcile(kube: Kube, http: aiohttp.ClientSession, resource: Json) -> bool:
    """Run one step, and return True if there was nothing to do."""
    if is_deleted(resource):
        # The garbage collector deletes what the cluster owns.
        return True
    cluster = Cluster.from_resource(resource)
    pods = await by_ordinal(kube, cluster, "Pod")
    for pod in pods.values():
        await _annotate_zone(kube, pod)
    image, live = cluster.spec["image"], await kube.get("StatefulSet", cluster.name)
    cluster = upgrades.hold_image(resource, live, pods.values())
    stateful_set = await _apply_resources(kube, cluster, live)
    nodes = await NodeApi.load(kube, http, cluster)
    state = await observe(kube, nodes, resource, stateful_set, pods)
    await kube.apply(manifests.disruption_budget(cluster, max_unavailable(state)))
    step = plan(cluster, state)
    is_done = step.action is Action.NONE
    ready = Condition("Ready", is_done, step.action.value, step.message)
    try:
        await _execute(kube, nodes, resource, cluster, state, step)
    except (ReconcileError, ApiError) as error:
        ready = ready._replace(message=f"{step.message}: {error}", is_warning=True)
    if cluster.spec["image"] != image:
        refusal = upgrades.describe_refusal(image)
        message = refusal if is_done else f"{ready.message}; {refusal}"
        ready = Condition("Ready", False, "UpgradeRefused", message, is_warning=True)
    await report(kube, resource, ready, *_health(state), **_status_fields(resource, state, step))
    return is_done


async def _annotate_zone(kube: Kube, pod: Json) -> None:
    host = pod["spec"].get("nodeName")
    if host and ZONE_ANNOTATION not in pod["metadata"].get("annotations", {}):
        node = await kube.get("Node", host)
        zone = node["metadata"].get("labels", {}).get(ZONE_LABEL, "") if node else ""
        annotations = {ZONE_ANNOTATION: zone}
        if zone and pod["status"].get("phase") == "Running":
            # The node started without its zone, which it reads only at startup.
            annotations[RESTART_ANNOTATION] = "true"
        await _annotate(kube, pod["metadata"]["name"], pod["metadata"]["uid"], annotations)


async def _annotate(kube: Kube, pod_name: str, uid: str, annotations: Json) -> None:
    await kube.patch("Pod", pod_name, {"metadata": {"uid": uid, "annotations": annotations}})


async def _apply_resources(
    kube: Kube, cluster: Cluster, live: Json | None, size: int | None = None
) -> Json:
    """Apply the StatefulSet and its dependencies, and return it. Its size is kept by default."""
    if live:
        await _retain_volumes(kube, cluster, live)
    if size is None:
        size = live["spec"]["replicas"] if live else await _initial_size(kube, cluster)
    found = {name: await kube.secret(name) for name in credentials.input_names(cluster)}
    secrets = credentials.desired_secrets(cluster, found, datetime.now(UTC))
    template = pod_template(cluster, credentials.cloud_digest(cluster, found))
    for manifest in (
        *(manifests.secret(cluster, name, data) for name, data in secrets.items()),
        manifests.config_map(cluster, size, secrets[cluster.admin_secret].get("ca.crt")),
        *manifests.services(cluster),
    ):
        await kube.apply(manifest)
    await _apply_listener_services(kube, cluster, size)
    return await kube.apply(manifests.stateful_set(cluster, size, template, live))


async def _apply_listener_services(kube: Kube, cluster: Cluster, size: int) -> None:
    """Apply the services of the Kafka listeners, and delete those of removed listeners and pods."""
    wanted = {one["metadata"]["name"]: one for one in manifests.listener_services(cluster, size)}
    for live in await kube.select("Service", cluster.selector | manifests.LISTENER_SERVICE_LABELS):
        if live["metadata"]["name"] not in wanted and not is_deleted(live):
            await kube.delete("Service", live["metadata"]["name"])
    for service in wanted.values():
        await kube.apply(service)


async def _retain_volumes(kube: Kube, cluster: Cluster, stateful_set: Json) -> None:
    """Apply a change to ``Retain`` first, so that an invalid Secret or template cannot block it."""
    field = "persistentVolumeClaimRetentionPolicy"
    if (
        cluster.spec["storage"]["deletionPolicy"] == "Retain"
        and stateful_set["metadata"].get("labels", {}).get(CLUSTER_LABEL) == cluster.name
        and stateful_set["spec"].get(field, {}).get("whenDeleted") == "Delete"
    ):
        await kube.patch("StatefulSet", cluster.name, {"spec": {field: {"whenDeleted": "Retain"}}})


async def _initial_size(kube: Kube, cluster: Cluster) -> int:
    """Include every retained volume, because its node may still be a member."""
    claims = await by_ordinal(kube, cluster, "PersistentVolumeClaim")
    return max(bounded_replicas(cluster.spec), max(claims, default=-1) + 1)


async def _execute(
    kube: Kube, nodes: NodeApi, resource: Json, cluster: Cluster, state: State, step: Step
) -> None:
    pod_name, claim_name = cluster.pod_name(step.ordinal), cluster.claim_name(step.ordinal)
    match step.action:
        case Action.RESIZE:
            live = await kube.get("StatefulSet", cluster.name)
            await _apply_resources(kube, cluster, live, step.size)
        case Action.RESTART:
            uid = state.pods[step.ordinal].uid
            # Only a restart ends a drain, so it must follow even if the spec is reverted now.
            await _annotate(kube, pod_name, uid, {RESTART_ANNOTATION: "true"})
            # One of two nodes transfers leadership as part of its shutdown.
            if state.size >= REPLICAS_WANTED_COUNT:
                await _change_member(nodes, state, step.node_id, "drain")
            await kube.evict(pod_name, uid)
        case Action.RECREATE_POD:
            await kube.evict(pod_name, state.pods[step.ordinal].uid)
        case Action.BEGIN_REMOVAL:
            removal = {"ordinal": step.ordinal, "nodeId": step.node_id}
            await kube.update(resource, {"status": {"removal": removal}})
        case Action.DECOMMISSION:
            await _change_member(nodes, state, step.node_id, "decommission")
        case Action.REMOVE_MEMBER:
            await _change_member(nodes, state, step.node_id, "remove")
        case Action.DELETE_CLAIM:
            await kube.delete("PersistentVolumeClaim", claim_name)
        case Action.END_REMOVAL:
            await kube.update(resource, {"status": {"removal": None}})
        case Action.EXPAND_CLAIM:
            resources = {"requests": {"storage": cluster.spec["storage"]["size"]}}
            await kube.patch(
                "PersistentVolumeClaim", claim_name, {"spec": {"resources": resources}}
            )
        case Action.FINALIZE:
            # This step is irreversible. The update fails if the spec has changed since it was read.
            await kube.update(resource, {"status": upgrades.status_fields(cluster, state)})
            await nodes.request(state.pods[0].address, "POST", "/v1/cluster:upgrade")
        case Action.AUTOSCALE:
            await kube.update(resource, {"spec": {"replicas": step.size}})


async def _change_member(nodes: NodeApi, state: State, node_id: str, verb: str) -> None:
    responding = (pod for pod in state.pods.values() if pod.view)
    pod = min(responding, key=lambda pod: pod.node_id == node_id)
    try:
        await nodes.request(
            pod.address, "POST", f"/v1/cluster/members/{quote(node_id, safe='')}:{verb}"
        )
    except NodeError as error:
        # Another node's view may still list a member that was just removed.
        if error.code != "member_not_found":
            raise


def _health(state: State) -> tuple[Condition, Condition]:
    codes = state.problems - TENANT_PROBLEMS
    problems = ", ".join(sorted(codes)) if state.views else "no node responds"
    return (
        Condition("Available", True, "Serving", "every slot has a leader")
        if state.is_available
        else Condition("Available", False, "Unavailable", problems),
        Condition("Degraded", bool(problems), "ProblemsFound" if problems else "Healthy", problems),
    )


def _status_fields(resource: Json, state: State, step: Step) -> Json:
    cluster, old = Cluster.from_resource(resource), resource.get("status", {})
    pods = state.pods.values()
    fields = {
        "replicas": state.size,
        "readyReplicas": sum(pod.is_ready for pod in pods),
        "updatedReplicas": sum(not pod.is_outdated for pod in pods),
        "selector": f"{CLUSTER_LABEL}={cluster.name}",
        "url": cluster.url,
        **upgrades.status_fields(cluster, state),
        "nodeIds": old.get("nodeIds", {})
        | {cluster.pod_name(pod.ordinal): pod.node_id for pod in pods if pod.node_id},
    }
    if step.action is Action.END_REMOVAL:
        fields["nodeIds"][cluster.pod_name(state.size)] = None
    if old.get("replicas") != state.size:
        fields["lastScaleTime"] = timestamp()
    return fields
