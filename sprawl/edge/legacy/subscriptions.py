"""Handlers for ``/subscribe`` and ``/unsubscribe``, and the legacy delivery log line."""

import logging
from contextlib import suppress
from dataclasses import replace
from typing import Final

from starlette.responses import Response

from sprawl.broker.group_offsets import await_replicated, clamp_offsets
from sprawl.broker.legacy_subscriptions import IDLE_EXPIRY_S, Delivery
from sprawl.broker.topic_name import check_topic_name, is_pattern
from sprawl.delivery.config import check_name, read_config
from sprawl.delivery.groups import is_shared, subscription_of
from sprawl.delivery.live import not_leader_error
from sprawl.edge.call import Call
from sprawl.edge.first_use import reroute_on_first_use
from sprawl.edge.formats import json_response
from sprawl.edge.legacy.bodies import invalid_body, missing, parse_fields, text_field
from sprawl.edge.legacy.groups import check_group_name
from sprawl.errors import InvalidRequest, NotAllowed, NotFound
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX

_DEFAULTS: Final = {"ack": "auto", "max_attempts": 0, "idle_expiry_s": IDLE_EXPIRY_S}
"""Settings of a new legacy subscription: acknowledged on send, and deleted when idle."""

_log: Final = logging.getLogger("sprawl.subscribe")


async def subscribe(call: Call) -> Response:
    """Create a subscription, or add topics to the one with the given id.

    A new subscription acknowledges messages when they are sent and expires after an idle hour. An
    existing one keeps its settings. Requests with a ``group_id`` and no ``id`` share one
    subscription, which starts at the group's committed offsets.
    """
    fields = parse_fields(call.body)
    subscription_id, group = text_field(fields, "id"), text_field(fields, "group_id")
    if subscription_id:
        check_name(subscription_id)
        group = None
    elif group:
        check_group_name(group)
        subscription_id = subscription_of(group)
    topics = _topics(fields)
    for topic in topics:
        if _needs_remote_creation(call, topic) and call.context.make_topic is not None:
            await call.context.make_topic(topic)
    if (response := await reroute_on_first_use(call)) is not None:
        return response
    delivery = call.context.delivery
    if subscription_id:
        delivery.check_here(subscription_id)
    subscription = call.context.subscriptions.subscribe(topics, subscription_id or _new_id(call))
    name = subscription.subscription_id
    if group:
        known_already = delivery.table.get(name).config.topics if name in delivery else ()
        new_topics = set(topics) - set(known_already)
        await await_replicated(call.engine, call.context.groups.committed_in(group, new_topics))
    known_topics: tuple[str, ...] = ()
    if name in delivery:
        known = delivery.table.get(name).config
        known_topics = known.topics
        config = replace(known, topics=tuple(dict.fromkeys((*known.topics, *topics))))
    else:
        config = read_config(name, {"topics": tuple(dict.fromkeys(topics)), **_DEFAULTS})
    new_topics = set(config.topics) - set(known_topics)
    committed = call.context.groups.committed_in(group, new_topics) if group else ()
    delivery.put(name, config, replaces=True, offsets=clamp_offsets(call.engine, committed))
    call.context.pushing.follow(name)
    await call.wait_durable()
    return json_response(
        {
            "id": name,
            "node_id": call.view.node_id,
            "status": "subscribed",
            "topics": list(config.topics),
            "pull": f"/v1/subscriptions/{name}:pull",
        }
    )


async def unsubscribe(call: Call) -> Response:
    """Delete the subscription named in the body."""
    subscription_id = text_field(parse_fields(call.body), "id")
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
    delivery = call.context.delivery
    delivery.check_here(subscription_id)
    if subscription_id in delivery and is_shared(subscription_id):
        # Other group members may still use it. It expires when idle.
        pass
    elif subscription_id in delivery:
        if not delivery.table.get(subscription_id).config.idle_expiry_s:
            raise NotAllowed(
                f"subscription {subscription_id!r} is permanent; delete it with "
                f"DELETE /v1/subscriptions/{subscription_id}"
            )
        delivery.delete(subscription_id)
        # The logging state is in memory, so it is missing after a restart.
        with suppress(NotFound):
            call.context.subscriptions.unsubscribe(subscription_id)
    else:
        call.context.subscriptions.unsubscribe(subscription_id)
    await call.wait_durable()
    return json_response({"id": subscription_id, "status": "unsubscribed"})


def _new_id(call: Call) -> str:
    """Generate a subscription id that hashes to a slot led by this node, the coordinator."""
    delivery = call.context.delivery
    if not delivery.table.slots:
        raise not_leader_error()
    return next(filter(delivery.serves, iter(call.context.subscriptions.new_id, None)))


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
