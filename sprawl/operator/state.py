"""The observed state of a cluster, as input to the planner."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple


class Member(NamedTuple):
    """A cluster member and the number of slots that it replicates or is receiving.

    ``feature_level`` is 0 in the view of a node before 0.6.0.
    """

    is_alive: bool
    replicas: int
    feature_level: int = 0


@dataclass(frozen=True, slots=True)
class View:
    """One node's view of the cluster. ``version`` is its own, and ``upgrade`` is as in its API."""

    cluster_id: str
    members: Mapping[str, Member]
    problems: frozenset[str] = frozenset()
    is_reassigning: bool = False
    version: str = ""
    upgrade: str = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """A pod and its node.

    ``view`` is None unless the pod is ready and its node responded; ``fault`` may say why.
    Without a view, ``node_id`` is the last one that was seen, if any. ``ready_s`` is the time
    since ``is_ready`` last changed.
    """

    ordinal: int
    uid: str = ""
    address: str = ""
    node_id: str = ""
    is_running: bool = False
    is_ready: bool = False
    ready_s: float = 0
    is_terminating: bool = False
    is_outdated: bool = False
    fault: str = ""
    view: View | None = None


class Claim(NamedTuple):
    """The state of a PersistentVolumeClaim."""

    is_lost: bool = False
    is_terminating: bool = False
    is_too_small: bool = False


class Removal(NamedTuple):
    """A scale-down in progress. ``node_id`` is "" if the pod never joined."""

    ordinal: int
    node_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """A cluster, with its pods and claims by ordinal.

    ``size`` is the StatefulSet's replica count. ``is_current`` means that the StatefulSet
    controller has seen the latest pod template.
    """

    size: int
    pods: Mapping[int, Pod]
    claims: Mapping[int, Claim]
    removal: Removal | None = None
    is_current: bool = True
    since_scaling_s: float = 0
    recommended_nodes: int | None = None

    @property
    def views(self) -> list[View]:
        return [pod.view for pod in self.pods.values() if pod.view]

    @property
    def problems(self) -> set[str]:
        return {code for view in self.views for code in view.problems}

    @property
    def is_available(self) -> bool:
        return any(
            view.problems.isdisjoint({"no_quorum", "leaderless_slots"}) for view in self.views
        )

    def reports_of(self, node_id: str) -> list[Member]:
        """Return a member's entry from every view that lists it."""
        return [view.members[node_id] for view in self.views if node_id in view.members]
