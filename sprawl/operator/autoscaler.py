"""Turn the scaling advice of all nodes into a replica count."""

from sprawl.operator.model import Json
from sprawl.operator.state import State


def bounded_replicas(spec: Json, change: int = 0) -> int:
    """Return ``spec.replicas`` plus ``change``, within the autoscaling bounds if there are any."""
    replicas: int = spec["replicas"] + change
    if bounds := spec.get("autoscaling"):
        replicas = min(max(replicas, bounds["minReplicas"]), bounds["maxReplicas"])
    return replicas


def advised_replicas(spec: Json, state: State) -> int:
    """Return the size that a healthy cluster should have next.

    One overloaded node does not add another: its load is either rebalanced or cannot be split.
    Memory use does not fall with load, so a scale-down needs only low CPU use and message rates.
    """
    options = spec.get("autoscaling")
    if not options or state.since_scaling_s < options["cooldownSeconds"]:
        return bounded_replicas(spec)
    advice = [view.advice for view in state.views]
    overloaded = sum("scale_up" in node.values() for node in advice)
    if 2 * overloaded >= state.size:
        return bounded_replicas(spec, 1)
    idle = sum(node.get("cpu") == node.get("message_rate") == "scale_down" for node in advice)
    return bounded_replicas(spec, -1 if idle == state.size and not overloaded else 0)
