"""Handlers for ``/subscribe`` and ``/unsubscribe``, and the legacy delivery log line."""

import logging
from typing import Final

from starlette.responses import Response

from sprawl.broker.groups.access import require_group
from sprawl.broker.subscriptions.legacy import Delivery
from sprawl.broker.subscriptions.temporary import TemporarySubscriptions
from sprawl.broker.topics.names import check_topic_name, is_pattern
from sprawl.delivery.groups.offsets import subscription_of
from sprawl.delivery.state.config import check_name
from sprawl.edge.legacy.bodies import invalid_body, missing, parse_fields, text_field
from sprawl.edge.legacy.groups import check_group_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.first_use import reroute_on_first_use
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.ignored_input import ignored
from sprawl.edge.schemas.legacy import OriginalSubscribe, OriginalUnsubscribe
from sprawl.errors import InvalidRequest
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX
from sprawl.security import rights

_log: Final = logging.getLogger("sprawl.subscribe")


async def subscribe(call: Call) -> Response:
    """Create a subscription, or add topics to the one with the given id.

    Requests with a ``group_id`` and no ``id`` share one subscription.
    """
    fields = parse_fields(call, OriginalSubscribe.__annotations__)
    subscription_id, group = text_field(fields, "id"), text_field(fields, "group_id")
    if subscription_id:
        check_name(subscription_id)
        if group:
            call.warnings.append(ignored("field", "group_id", "id takes precedence"))
        group = None
    elif group:
        check_group_name(group)
        subscription_id = subscription_of(group)
    topics = _topics(fields)
    rights.require_read(call.principal, *topics)
    if group:
        require_group(
            call.principal, call.context.authenticator, call.context.groups, group, topics
        )
    for topic in topics:
        if _needs_remote_creation(call, topic) and call.context.make_topic is not None:
            await call.context.make_topic(topic)
    if (response := await reroute_on_first_use(call)) is not None:
        return response
    name, subscribed = await _operations(call).subscribe(topics, subscription_id, group)
    await call.wait_durable()
    return json_response(
        {
            "id": name,
            "node_id": call.view.node_id,
            "status": "subscribed",
            "topics": list(subscribed),
            "pull": f"/v1/subscriptions/{name}:pull",
        }
    )


async def unsubscribe(call: Call) -> Response:
    """Delete the subscription named in the body."""
    subscription_id = text_field(parse_fields(call, OriginalUnsubscribe.__annotations__), "id")
    if subscription_id is None:
        raise missing("Missing required field: id")
    return await _unsubscribe(call, subscription_id)


async def delete(call: Call) -> Response:
    """Delete the subscription named in the path."""
    return await _unsubscribe(call, call.path["id"])


def log_delivery(delivery: Delivery, shows_payload: bool) -> None:
    """Log a delivery as the legacy HTTP API does, with the payload only if ``shows_payload``."""
    if shows_payload:
        shown = delivery.payload[:256].encode("unicode_escape").decode("ascii")
        _log.info("Received message on topic %s: %s", delivery.topic, shown)
        return
    _log.info(
        "Received message on topic %s: id=%s bytes=%d",
        delivery.topic,
        delivery.message_id,
        delivery.payload_bytes,
    )


async def _unsubscribe(call: Call, subscription_id: str) -> Response:
    _operations(call).unsubscribe(subscription_id)
    await call.wait_durable()
    return json_response({"id": subscription_id, "status": "unsubscribed"})


def _operations(call: Call) -> TemporarySubscriptions:
    context = call.context
    return TemporarySubscriptions(
        context.engine,
        context.delivery,
        context.subscriptions,
        context.groups,
        context.pushing,
        call.principal,
        context.authenticator,
    )


def _needs_remote_creation(call: Call, topic: str) -> bool:
    """Return True if the topic does not exist and another node must create it."""
    if is_pattern(topic):
        return False
    check_topic_name(topic)
    return call.engine.topic_get(topic) is None and not call.engine.leads_topic(topic)


def _topics(fields: dict[str, object]) -> list[str]:
    listed = fields.get("topics")
    if listed is not None and not isinstance(listed, list):
        raise invalid_body()
    topics = list(listed or [])
    if not all(isinstance(topic, str) for topic in topics):
        raise invalid_body()
    single = text_field(fields, "topic")
    if single is not None and single not in topics:
        topics.append(single)
    topics = [topic for topic in topics if topic]
    if not topics:
        raise missing("At least one topic is required")
    if len(topics) > SUBSCRIPTION_TOPICS_MAX:
        raise InvalidRequest(
            f"{len(topics)} topics exceed {SUBSCRIPTION_TOPICS_MAX}",
            code="invalid_member",
            location="/topics",
        )
    return topics
