"""Operations that report activity, capacity and diagnoses."""

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from sprawl.broker.operations.requests.base import Operation
from sprawl.delivery.transactions.records import Slot
from sprawl.limits import ACTIVITY_SAMPLES_MAX, SLOTS_COUNT
from sprawl.metrics.registry import Family
from sprawl.predictor.capacity.report import NodeReport

ActivityScope = Literal["cluster", "topics", "subscriptions"]
"""The kind of object that each series of an activity report describes."""


class Diagnosis(Struct, array_like=True, frozen=True):
    """Why a subscription or group makes no progress or loses messages, and what to do."""

    code: str
    severity: Literal["warning", "info"]
    detail: str
    action: str


class DiagnosisPage(Struct, array_like=True, frozen=True):
    """Warnings by subscription. Unless ``last_name`` is None, later names were not checked."""

    warnings: dict[str, Diagnosis]
    last_name: str | None
    is_complete: bool = True


class ActivitySeries(Struct, array_like=True, frozen=True):
    """One column of samples per metric, oldest first. ``topics`` are those of a subscription."""

    name: str
    topics: list[str]
    columns: list[list[float]]


class ActivityReport(Struct, array_like=True, frozen=True):
    """A node's latest ``count`` samples. A series that began later has fewer."""

    node_id: str
    series: list[ActivitySeries]
    count: int
    age_s: float
    is_truncated: bool
    is_warming_up: bool


class ReportActivity(Operation[ActivityReport], tag=32, frozen=True):
    """Return the recent rates and backlogs of the node that leads the slot ``leader_of``."""

    scope: ActivityScope
    count: Annotated[int, Meta(ge=1, le=ACTIVITY_SAMPLES_MAX)]
    name: str | None
    leader_of: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)] = 0


class ListDiagnoses(Operation[DiagnosisPage], tag=37, frozen=True):
    """Diagnose the subscriptions after a name, on the node that leads the slot ``leader_of``."""

    leader_of: Slot
    after: str


class ReportCapacity(Operation[NodeReport], tag=71, frozen=True):
    """Return a node's resource usage and the growth of its topics."""


class MetricsReport(Struct, array_like=True, frozen=True):
    """A node's metrics, either as ``families`` or as the JSON ``document`` of the legacy API."""

    families: list[Family] = []
    document: dict[str, Any] = {}


class ReportMetrics(Operation[MetricsReport], tag=72, frozen=True):
    """Return the metrics of a node that the caller may see."""

    is_json: bool
