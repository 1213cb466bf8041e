"""Handlers for ``/subscribe`` and ``/unsubscribe``."""

from starlette.responses import Response

from sprawl.broker.operation_table import legacy_subscriptions
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.state.config import check_name
from sprawl.edge.legacy.bodies import invalid_body, missing, parse_fields, text_field
from sprawl.edge.legacy.groups import check_group_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.ignored_input import ignored
from sprawl.edge.schemas.legacy import OriginalSubscribe, OriginalUnsubscribe
from sprawl.errors import InvalidRequest
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX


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
        subscription_id = group_subscription_name(group)
    name, subscribed = await legacy_subscriptions.subscribe(
        call.execution(), _parse_topics(fields), subscription_id, group
    )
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


async def _unsubscribe(call: Call, subscription_id: str) -> Response:
    await legacy_subscriptions.unsubscribe(call.execution(), subscription_id)
    return json_response({"id": subscription_id, "status": "unsubscribed"})


def _parse_topics(fields: dict[str, object]) -> list[str]:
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
