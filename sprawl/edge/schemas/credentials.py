"""The request and response bodies of ``/v1/tickets`` and ``/v1/whoami``."""

from collections.abc import Sequence
from typing import Annotated, NotRequired, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType

from sprawl.common.api_types import Count, Time
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX, SUBSCRIPTION_TOPICS_MAX, TOPIC_BYTES_MAX

_Name = Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)]
_Id = Annotated[str, Meta(min_length=1, max_length=IDEMPOTENCY_KEY_BYTES_MAX)]


class JobScope(Struct, forbid_unknown_fields=True):
    """A job, as for its status. With `wait_for_publish`, it need not exist yet."""

    id: Annotated[
        _Id,
        Meta(
            description="Any id of the job. The ticket stays with this job if a later one gets the "
            "same id."
        ),
    ]
    topic: _Name | None = None
    subscription: _Name | None = None
    idempotency_key: _Id | None = None
    wait_for_publish: Annotated[
        bool | None, Meta(description="The default is true for an id from the outbox.")
    ] = None


class TicketRequest(Struct, forbid_unknown_fields=True):
    """The scope of a ticket: `topics`, which must cover the topics of `subscription`, or one `job`.

    `ttl_s` is 60 by default and at most an hour. For a job, it is an hour by default and at most a week.
    """

    topics: Annotated[list[_Name], Meta(max_length=SUBSCRIPTION_TOPICS_MAX)] | UnsetType = UNSET
    subscription: _Name = ""
    job: JobScope | None = None
    ttl_s: Annotated[int, Meta(ge=1, le=7 * 86_400)] | UnsetType = UNSET


class IssuedTicket(TypedDict):
    """A value for the `ticket` query parameter, which can open streams until `expires`.

    For a job, `path` is the path and query of its output, with the ticket. That is empty if
    authentication is off.
    """

    ticket: str
    expires: Time
    path: NotRequired[str]


class Quotas(TypedDict):
    """Zero means unlimited. Rates and connections count per node."""

    requests_per_s: Count
    publish_bytes_per_s: Count
    connections: Count
    read_bytes_per_s: Count
    partitions: Count
    stored_bytes: Count


class QuotaUsage(TypedDict):
    """The totals of the topics under a partition or storage quota. Null without such a quota."""

    partitions: Count
    stored_bytes: Count


class Rights(TypedDict):
    """The rights and quotas of a credential."""

    admin: bool
    monitor: bool
    publish: Sequence[str]
    read: Sequence[str]
    fetch: Sequence[str]
    describe: Sequence[str]
    manage: Sequence[str]
    subscriptions: Sequence[str]
    quotas: Quotas


class Caller(Rights):
    """The caller's rights. If `authentication` is off, `name` is null and `admin` is true."""

    authentication: bool
    name: str | None
    acls: list[dict[str, str]]
    usage: QuotaUsage | None
    expires: Time | None
    kafka_address: str | None
