"""The response bodies that describe a subscription's workers and why it makes no progress."""

from typing import Annotated, Literal, TypedDict

from msgspec import Meta

from sprawl.broker.diagnosis.workers import WorkerState
from sprawl.common.api_types import Count, Time


class Diagnosis(TypedDict):
    """Why a subscription or group makes no progress or loses messages (`detail`), and what to do."""

    code: str
    severity: Literal["warning", "info"]
    detail: str
    action: str


class SubscriptionDiagnosis(Diagnosis):
    """The diagnosis of one subscription."""

    subscription: str


class DiagnosisPage(TypedDict):
    """Warnings by subscription name. A page can be empty although another follows.

    `complete` is false if a node did not respond or is too old to diagnose.
    """

    diagnoses: list[SubscriptionDiagnosis]
    next_page_token: str | None
    complete: bool


class WorkerMessage(TypedDict):
    """A message that a worker holds. Extending its lease does not change `leased_at`."""

    id: str
    attempts: Count
    leased_at: Time | None
    lease_expires_at: Time | None


class Worker(TypedDict):
    """A worker with its oldest `messages`. `name` is null for leases whose worker is unknown."""

    name: str | None
    address: str | None
    state: Annotated[
        WorkerState,
        Meta(
            description="`busy` holds leases, even if it has crashed. `idle` has a waiting pull or a "
            "stream. `absent` has neither, but has pulled in the last five minutes."
        ),
    ]
    last_seen: Time | None
    leased: Count
    messages: Annotated[list[WorkerMessage], Meta(description="Its 20 oldest leases.")]


class Workers(TypedDict):
    """A subscription's workers. `complete` is false if a partition leader reported no leases."""

    workers: list[Worker]
    complete: bool
