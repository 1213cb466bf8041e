"""The health fields of ``/health`` and ``/v1/cluster``."""

from typing import Literal, TypedDict

from sprawl.edge.schemas.fields import Count


class HealthProblem(TypedDict):
    """A condition that needs an operator. `action` says what to do about it."""

    code: str
    severity: Literal["critical", "warning"]
    node_id: str | None
    detail: str
    action: str


class SlotHealth(TypedDict):
    """The number of slots in the cluster, and how many lack a replica or a leader."""

    total: Count
    under_replicated: Count
    leaderless: Count
