"""Handlers for ``/v1/tickets`` and ``/v1/whoami``, which concern the caller's own credential."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Final, cast
from urllib.parse import quote, urlencode

from msgspec import structs

from sprawl.broker.operation_table.promotion import LOOKUP_ERRORS
from sprawl.broker.topics.names import check_topic_name, is_pattern
from sprawl.delivery.state.config import check_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.formats import rfc3339
from sprawl.edge.schemas.credentials import Caller, IssuedTicket, Quotas, QuotaUsage, TicketRequest
from sprawl.edge.v1.job_output import resolve_ticket_job
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable
from sprawl.security.claims import JWT_PREFIX
from sprawl.security.principal import Principal, TicketJob
from sprawl.system.clock import SECOND_NS

_UNRESTRICTED_PRINCIPAL: Final = Principal(name="", admin=True)
_TOPICS_TTL_S: Final = 60
_HOUR_S: Final = 3600


@endpoint(
    "POST /v1/tickets",
    permission="authenticated",
    is_routine=True,
    statuses=(201,),
    is_secret=True,
    errors=(
        "missing_member",
        "invalid_parameter",
        "invalid_topic",
        "forbidden",
        "unsupported_media_type",
        "not_available",
        "starting",
        "ambiguous_subscription",
        *LOOKUP_ERRORS,
    ),
)
async def create_ticket(call: Call, body: TicketRequest) -> IssuedTicket:
    """Issue a short-lived ticket with which a browser can open streams."""
    authenticator, principal = call.broker.authenticator, call.principal
    if body.job is None and (authenticator is None or principal is None):
        raise NotAvailable("authentication is off, so no ticket is needed; see -authFile")
    topics, ttl_s = _check_scope(body)
    if call.view.state == "starting":
        # The node may not have the cluster's signing key yet.
        raise Unavailable("the node is starting", code="starting", retry_after_s=1)
    job = None
    if body.job is not None:
        job = await resolve_ticket_job(call, TicketJob(**structs.asdict(body.job)))
    ticket, expires_at_s = "", call.view.now_ns() / SECOND_NS + ttl_s
    if authenticator is not None and principal is not None:
        token = call.headers.get("authorization", "").strip()[len("Bearer") :].strip()
        ticket, expires_at_s = authenticator.issue_ticket(
            principal, token, topics, body.subscription, ttl_s, job
        )
    expires = rfc3339(int(expires_at_s * 1_000) * 1_000_000)
    issued: IssuedTicket = {"ticket": ticket, "expires": expires}
    if job is not None:
        issued["path"] = _output_path(job, ticket)
    return issued


def _output_path(job: TicketJob, ticket: str) -> str:
    """Without a ticket, the query has the parameters that the ticket would have had."""
    given = {name: one for name, one in asdict(job).items() if name != "id" and one is not None}
    query = urlencode({"ticket": ticket} if ticket else given)
    return f"/v1/messages/{quote(job.id, safe='')}:output?{query}".removesuffix("?")


def _check_scope(body: TicketRequest) -> tuple[Sequence[str], int]:
    """Return the topics and the lifetime of a ticket. Raises InvalidRequest."""
    if body.job is not None:
        if body.topics or body.subscription:
            detail = "a ticket for a job has no topics or subscription; name those inside job"
            raise InvalidRequest(detail, code="invalid_member", location="/job")
        return (), body.ttl_s or _HOUR_S
    if not body.topics:
        raise InvalidRequest(
            "topics is required: list the topics or patterns that the ticket may read",
            code="missing_member",
            location="/topics",
        )
    for index, topic in enumerate(body.topics):
        if not is_pattern(topic):
            check_topic_name(topic, location=f"/topics/{index}")
    if body.subscription:
        check_name(body.subscription)
    if (ttl_s := body.ttl_s or _TOPICS_TTL_S) > _HOUR_S:
        detail = f"ttl_s must be at most {_HOUR_S} for topics, not {ttl_s}"
        raise InvalidRequest(detail, code="invalid_member", location="/ttl_s")
    return body.topics, ttl_s


@endpoint("GET /v1/whoami", permission="authenticated")
def whoami(call: Call) -> Caller:
    """Show the caller's name, rights and quotas."""
    principal = call.principal or _UNRESTRICTED_PRINCIPAL
    expires_s = principal.expires_at_s
    # The quota of a JWT belongs to its rule.
    users = [JWT_PREFIX + one for one in principal.jwt_conditions or ()] or [principal.name]
    usage = next(filter(None, map(call.broker.admin.topics.quotas.usage, users)), None)
    return {
        "authentication": call.principal is not None,
        "name": principal.name or None,
        "admin": principal.admin,
        "monitor": principal.monitor,
        "publish": principal.publish,
        "read": principal.read,
        "fetch": principal.fetch,
        "describe": principal.describe,
        "manage": principal.manage,
        "subscriptions": principal.subscriptions,
        "acls": [one.describe() for acls in principal.acls for one in acls.bindings],
        "quotas": cast("Quotas", asdict(principal.quotas)),
        "usage": usage and cast("QuotaUsage", usage._asdict()),
        "expires": None if expires_s is None else rfc3339(int(expires_s) * SECOND_NS),
        "kafka_address": call.view.kafka_address or None,
    }
