"""Request and response bodies of ``/v1/job-batches``."""

from typing import Annotated, Any, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType

from sprawl import limits
from sprawl.broker.effects.schemas import WithEffects
from sprawl.broker.operations.requests.job_batches import (
    FailedMember,
    MemberCounts,
    OnFailure,
    State,
)
from sprawl.common.api_types import Time
from sprawl.edge.schemas.authorization import WithAuthorizedOperations
from sprawl.edge.schemas.transactions import TransactionMessage

_Member = Annotated[
    dict[str, Any], Meta(description="A job with the fields of `then`, or a nested job batch.")
]


# The engine validates this type itself. It only documents it.
class JobBatchRequest(Struct, forbid_unknown_fields=True):
    """Jobs that `subscription` runs, and the job `then`, which is published after all of them.

    A nested job batch has the same fields. Its `subscription` defaults to that of the enclosing one.
    """

    subscription: Annotated[
        str, Meta(description="It must exist, and read the topics of the members.")
    ]
    jobs: Annotated[
        list[_Member],
        Meta(max_length=limits.JOB_BATCH_MEMBERS_MAX),
        Meta(description="The members. The list may be empty."),
    ]
    then: Annotated[
        TransactionMessage | None,
        Meta(description="The final job. Its delay and its TTL start when it is published."),
    ] = None
    on_failure: Annotated[
        OnFailure,
        Meta(
            description="What a dead or lost member causes. A nested job batch does not inherit it."
        ),
    ] = "hold"
    id: (
        Annotated[
            str,
            Meta(max_length=limits.JOB_BATCH_ID_BYTES_MAX),
            Meta(
                description="The name of a nested job batch. The default is its number in the submission."
            ),
        ]
        | UnsetType
    ) = UNSET


class JobBatchSummary(TypedDict):
    """A job batch. `counts` has its own members, and `total_counts` also those of nested ones.

    `error` says why its final job cannot be published, or its members cannot be cancelled.
    """

    id: str
    state: State
    subscription: str
    on_failure: OnFailure
    owner: str | None
    created_at: Time
    ended_at: Time | None
    counts: MemberCounts
    total_counts: MemberCounts
    final_job_id: str | None
    error: str | None


class JobBatchDetails(JobBatchSummary):
    """A job batch, with up to 100 of its failed members and of the job batches directly inside it."""

    reason: str
    failures: list[FailedMember]
    batches: list[JobBatchSummary]


class ShownJobBatch(JobBatchDetails, WithAuthorizedOperations):
    """A job batch, with the operations that the caller's rights allow."""


class JobBatchCancellation(JobBatchDetails, WithEffects):
    """A job batch after its cancellation. The state is `completed` if it was too late."""


class JobBatchPage(TypedDict):
    """Job batches, ordered by id. A page can be empty although it has a `next_page_token`."""

    job_batches: list[JobBatchSummary]
    next_page_token: str | None
