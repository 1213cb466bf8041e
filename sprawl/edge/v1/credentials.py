"""Handlers for ``/v1/tickets`` and ``/v1/whoami``, which concern the caller's own credential."""

from dataclasses import asdict
from typing import Final

from msgspec import UNSET
from starlette.responses import Response

from sprawl.broker.topics.names import check_topic_name, is_pattern
from sprawl.delivery.state.config import check_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.edge.request.json_body import decode
from sprawl.edge.schemas.credentials import TicketRequest
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable
from sprawl.security.claims import JWT_PREFIX
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS

_UNRESTRICTED_PRINCIPAL: Final = Principal(name="", admin=True)


def create_ticket(call: Call) -> Response:
    """Issue a ticket for a subset of the caller's read rights."""
    request = decode(call.body, TicketRequest)
    authenticator = call.broker.authenticator
    if authenticator is None or call.principal is None:
        raise NotAvailable("authentication is off, so no ticket is needed; see -authFile")
    if request.topics is UNSET or not request.topics:
        raise InvalidRequest(
            "topics is required: list the topics or patterns that the ticket may read",
            code="missing_member",
            location="/topics",
        )
    for index, topic in enumerate(request.topics):
        if not is_pattern(topic):
            check_topic_name(topic, location=f"/topics/{index}")
    if request.subscription:
        check_name(request.subscription)
    if call.view.state == "starting":
        # The node may not have the cluster's signing key yet.
        raise Unavailable("the node is starting", code="starting", retry_after_s=1)
    token = call.headers.get("authorization", "").strip()[len("Bearer") :].strip()
    ticket, expires_at_s = authenticator.issue_ticket(
        call.principal, token, request.topics, request.subscription, request.ttl_s
    )
    expires = rfc3339(int(expires_at_s * 1_000) * 1_000_000)
    response = json_response({"ticket": ticket, "expires": expires}, 201)
    response.headers["Cache-Control"] = "no-store"
    return response


def whoami(call: Call) -> Response:
    """Return the caller's name, rights and quotas."""
    principal = call.principal or _UNRESTRICTED_PRINCIPAL
    expires_s = principal.expires_at_s
    # The quota of a JWT belongs to its rule.
    users = [JWT_PREFIX + one for one in principal.jwt_conditions or ()] or [principal.name]
    usage = next(filter(None, map(call.broker.admin.topics.quotas.usage, users)), None)
    return json_response(
        {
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
            "quotas": asdict(principal.quotas),
            "usage": usage and usage._asdict(),
            "expires": None if expires_s is None else rfc3339(int(expires_s) * SECOND_NS),
            "kafka_address": call.view.kafka_address or None,
        }
    )
