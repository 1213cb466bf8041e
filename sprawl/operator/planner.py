"""Decide the next step for a cluster, as a pure function of its spec and observed state.

Every step can be repeated, so the operator may be killed at any point. Only a scale-down needs
stored state: a removed node exits and can no longer report its id. It is recorded in the status
before it starts and always completes, even if ``replicas`` is raised again.
"""

from enum import StrEnum
from typing import Final, NamedTuple

from sprawl.limits import REPLICAS_WANTED_COUNT
from sprawl.operator.model import Cluster, Json
from sprawl.operator.state import Removal, State
from sprawl.operator.upgrades import is_finalization_requested, pending_advice

# Nodes need this long to report a follower as lagging.
_STABLE_S: Final = 6
# A running node also fails its readiness probe during an election or a short overload.
_UNREADY_S: Final = 60
# Disk and bucket problems are omitted, because a rollout may be their remedy. A node whose volume
# is full or stalled still blocks it, through ``under_replicated_slots``.
_REPLICATION_PROBLEMS: Final = frozenset(
    {
        "no_quorum",
        "leaderless_slots",
        "node_down",
        "node_unresponsive",
        "link_down",
        "under_replicated_slots",
        "replica_lagging",
    }
)


class Action(StrEnum):
    """The kinds of step. The values are the reasons in conditions and events."""

    NONE = "Reconciled"
    WAIT = "Waiting"
    RESIZE = "Scaling"
    RESTART = "Restarting"
    RECREATE_POD = "RecreatingPod"
    BEGIN_REMOVAL = "ScalingDown"
    DECOMMISSION = "Decommissioning"
    REMOVE_MEMBER = "RemovingMember"
    DELETE_CLAIM = "DeletingVolume"
    END_REMOVAL = "ScaledDown"
    EXPAND_CLAIM = "ExpandingVolume"
    FINALIZE = "FinalizingUpgrade"
    AUTOSCALE = "Autoscaling"


class Step(NamedTuple):
    """An action with its description and arguments."""

    action: Action
    message: str
    ordinal: int = 0
    node_id: str = ""
    size: int = 0


def plan(cluster: Cluster, state: State) -> Step:
    """Return the most urgent step."""
    if not state.is_current:
        return Step(Action.WAIT, "waiting for the StatefulSet controller")
    if len({view.cluster_id for view in state.views}) > 1:
        return Step(Action.WAIT, "the pods belong to different clusters; see their logs")
    if step := _repair_pod(cluster, state) or _remove_replaced_member(state):
        return step
    if state.removal:
        return _continue_removal(cluster, state, state.removal)
    target = max(bounded_replicas(cluster.spec), min(state.size, REPLICAS_WANTED_COUNT))
    # A volume beyond the last pod may belong to a member, which must run to be decommissioned.
    needed = max(target, max(state.claims, default=-1) + 1)
    if needed > state.size:
        return Step(Action.RESIZE, f"scaling up to {needed} pods", size=needed)
    if target < state.size:
        return _begin_removal(cluster, state, target)
    for ordinal, claim in state.claims.items():
        # A full disk may be the reason why the cluster is unhealthy.
        if claim.is_too_small:
            return Step(Action.EXPAND_CLAIM, f"expanding {cluster.claim_name(ordinal)}", ordinal)
    if step := _await_pods(cluster, state, state.size) or _await_replication(state):
        return step
    if outdated := [ordinal for ordinal, pod in state.pods.items() if pod.is_outdated]:
        pod = state.pods[max(outdated)]
        message = f"restarting {cluster.pod_name(pod.ordinal)}"
        return Step(Action.RESTART, message, pod.ordinal, pod.node_id)
    if is_finalization_requested(cluster, state):
        return Step(Action.FINALIZE, f"finalizing the upgrade to {cluster.spec['finalizeVersion']}")
    if (size := advised_replicas(cluster.spec, state)) != cluster.spec["replicas"]:
        return Step(Action.AUTOSCALE, f"setting replicas to {size}", size=size)
    message, advice = "all pods are up to date and replication is healthy", pending_advice(state)
    return Step(Action.NONE, f"{message}; {advice}" if advice else message)


def max_unavailable(state: State) -> int:
    """Return the disruption budget. It is 0 during recovery, as a ready pod may still lag."""
    has_new_pod = any(pod.is_ready and pod.ready_s < _STABLE_S for pod in state.pods.values())
    return 0 if has_new_pod or state.problems & _REPLICATION_PROBLEMS else 1


def _await_pods(cluster: Cluster, state: State, count: int) -> Step | None:
    for ordinal in range(count):
        pod = state.pods.get(ordinal)
        if pod is None or pod.view is None or pod.ready_s < _STABLE_S:
            fault = f": {pod.fault}" if pod and pod.fault else ""
            return Step(Action.WAIT, f"waiting for {cluster.pod_name(ordinal)}{fault}")
    return None


def _await_replication(state: State) -> Step | None:
    if problems := state.problems & _REPLICATION_PROBLEMS:
        return Step(Action.WAIT, f"waiting for replication: {', '.join(sorted(problems))}")
    node_ids = {pod.node_id for pod in state.pods.values()}
    if any(view.members.keys() != node_ids for view in state.views):
        return Step(Action.WAIT, "waiting for the member list to match the pods")
    if any(view.is_reassigning for view in state.views):
        return Step(Action.WAIT, "waiting for replica reassignment")
    return None


def _repair_pod(cluster: Cluster, state: State) -> Step | None:
    """Replace a pod that is down and has a lost volume or an outdated template."""
    if any(pod.is_terminating for pod in state.pods.values()):
        return None
    leaving = state.removal.ordinal if state.removal else None
    down = [pod for pod in state.pods.values() if not pod.is_ready]
    updated = [pod for pod in down if not pod.is_outdated and pod.ordinal != leaving]
    # If no pod is ready, an updated one may only be waiting for a quorum.
    needs_quorum = len(down) == len(state.pods) and all(pod.is_running for pod in updated)
    for pod in sorted(down, key=lambda pod: pod.is_running):
        name, claim = cluster.pod_name(pod.ordinal), state.claims.get(pod.ordinal)
        # The StatefulSet controller does not watch claims, but creates one with each new pod.
        needs_claim = claim.is_terminating if claim else pod.fault == "Unschedulable"
        if needs_claim:
            return Step(Action.RECREATE_POD, f"recreating {name} with a new volume", pod.ordinal)
        if claim and claim.is_lost and state.is_available:
            return Step(Action.DELETE_CLAIM, f"the volume of {name} is lost", pod.ordinal)
        if pod.is_running and pod.ready_s < _UNREADY_S:
            continue
        # While an updated pod is down, the template may be bad and must not spread.
        may_update = not updated or (needs_quorum and not pod.is_running)
        if pod.is_outdated and may_update and len(state.pods) >= state.size:
            return Step(Action.RECREATE_POD, f"updating {name}, which is not ready", pod.ordinal)
    return None


def _unknown_members(state: State) -> list[str]:
    known = {pod.node_id for pod in state.pods.values()}
    return sorted({node_id for view in state.views for node_id in view.members} - known)


def _remove_replaced_member(state: State) -> Step | None:
    """Remove a dead member once every volume is known to hold another node."""
    responding = {ordinal for ordinal, pod in state.pods.items() if pod.view}
    if state.removal:
        responding.add(state.removal.ordinal)
    if not responding.issuperset((*range(state.size), *state.claims)):
        return None
    for node_id in _unknown_members(state):
        is_leaving = state.removal and state.removal.node_id == node_id
        if not is_leaving and not any(member.is_alive for member in state.reports_of(node_id)):
            message = f"removing member {node_id}, whose volume was replaced"
            return Step(Action.REMOVE_MEMBER, message, node_id=node_id)
    return None


def _begin_removal(cluster: Cluster, state: State, target: int) -> Step:
    ordinal = state.size - 1
    name, pod = cluster.pod_name(ordinal), state.pods.get(ordinal)
    if step := _await_pods(cluster, state, target):
        return step
    if _unknown_members(state):
        return Step(Action.WAIT, "waiting for the member list to match the pods")
    # Surplus pods that are down must not prevent their own removal.
    if len(state.views) == state.size and (step := _await_replication(state)):
        return step
    return Step(Action.BEGIN_REMOVAL, f"removing {name}", ordinal, pod.node_id if pod else "")


def _continue_removal(cluster: Cluster, state: State, removal: Removal) -> Step:
    ordinal, node_id = removal
    name, pod = cluster.pod_name(ordinal), state.pods.get(ordinal)
    if not state.is_available:
        return Step(Action.WAIT, f"waiting for the cluster to recover before removing {name}")
    if pod and pod.view and pod.node_id != node_id:
        # The pod joined, or got a new volume, after the removal began.
        return Step(Action.BEGIN_REMOVAL, f"removing {name}", ordinal, pod.node_id)
    if reports := state.reports_of(node_id):
        if any(member.replicas for member in reports):
            return Step(Action.DECOMMISSION, f"moving replicas off {name}", ordinal, node_id)
        return Step(Action.REMOVE_MEMBER, f"removing {name} from the cluster", ordinal, node_id)
    if _unknown_members(state):
        return Step(Action.WAIT, "waiting for the member list to match the pods")
    if state.size > ordinal:
        return Step(Action.RESIZE, f"scaling down to {ordinal} pods", size=ordinal)
    claim = state.claims.get(ordinal)
    if pod or (claim and claim.is_terminating):
        return Step(Action.WAIT, f"waiting for the deletion of {name}")
    if claim:
        # A removed node cannot rejoin, so its volume would break the next scale-up.
        return Step(Action.DELETE_CLAIM, f"deleting the volume of {name}", ordinal)
    return Step(Action.END_REMOVAL, f"removed {name}")


def bounded_replicas(spec: Json, change: int = 0) -> int:
    """Return ``spec.replicas`` plus ``change``, within the autoscaling bounds if there are any."""
    replicas: int = spec["replicas"] + change
    if bounds := spec.get("autoscaling"):
        replicas = min(max(replicas, bounds["minReplicas"]), bounds["maxReplicas"])
    return replicas


def advised_replicas(spec: Json, state: State) -> int:
    """Return the size that a healthy cluster should have next: one step towards its plan."""
    options = spec.get("autoscaling")
    if not options or state.since_scaling_s < options["cooldownSeconds"]:
        return bounded_replicas(spec)
    wanted = state.recommended_nodes or state.size
    return bounded_replicas(spec, max(-1, min(wanted - state.size, 1)))
