"""``POST /subscribe``, ``POST /unsubscribe``, ``DELETE /subscribe/{id}``.

In: calls. Out: the id of a subscription that begins with what comes next, where to read it, and the log
line that people of the original search for.
"""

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
from sprawl.delivery.live import led_elsewhere
from sprawl.edge.call import Call
from sprawl.edge.first_use import answer_as_first
from sprawl.edge.formats import json_response
from sprawl.edge.legacy.bodies import invalid_body, members_of, missing, text_member
from sprawl.edge.legacy.groups import check_group_name
from sprawl.errors import InvalidRequest, NotAllowed, NotFound
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX

_NEW: Final = {"ack": "auto", "max_attempts": 0, "idle_expiry_s": IDLE_EXPIRY_S}
"""What is settled once it was sent, and ends by itself."""

_log: Final = logging.getLogger("sprawl.subscribe")


async def subscribe(call: Call) -> Response:
    """Interest in some topics; the same id again is the same subscription, with these topics, too.

    Its messages can be pulled, and are settled once they were sent. It ends when nobody asked for an hour.
    One that was made by ``PUT /v1/subscriptions/{name}`` keeps its other settings. Without an id, all who name a
    group share one subscription, which begins at what the group committed.
    """
    members = members_of(call.body)
    subscription_id, group = text_member(members, "id"), text_member(members, "group_id")
    if subscription_id:
        check_name(subscription_id)
        group = None
    elif group:
        check_group_name(group)
        subscription_id = subscription_of(group)
    topics = _topics(members)
    for topic in topics:
        if _is_made_elsewhere(call, topic) and call.context.make_topic is not None:
            await call.context.make_topic(topic)
    if (answer := await answer_as_first(call)) is not None:
        return answer
    delivery = call.context.delivery
    if subscription_id:
        delivery.check_here(subscription_id)
    held = call.context.subscriptions.subscribe(topics, subscription_id or _new_id(call))
    name = held.subscription_id
    if group:
        known_already = delivery.get(name).config.topics if name in delivery else ()
        new_topics = set(topics) - set(known_already)
        await await_replicated(call.engine, call.context.groups.committed_in(group, new_topics))
    known_topics: tuple[str, ...] = ()
    if name in delivery:
        known = delivery.get(name).config
        known_topics = known.topics
        config = replace(known, topics=tuple(dict.fromkeys((*known.topics, *topics))))
    else:
        config = read_config(name, {"topics": tuple(dict.fromkeys(topics)), **_NEW})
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
    """Ends the subscription named in the body."""
    subscription_id = text_member(members_of(call.body), "id")
    if subscription_id is None:
        raise missing("Missing required field: id")
    return await _ended(call, subscription_id)


async def delete(call: Call) -> Response:
    """Ends the subscription named in the path."""
    return await _ended(call, call.path["id"])


def log_delivery(delivery: Delivery, shows_payload: bool) -> None:
    """The original's line for one delivery; the payload only when the node is told to show it."""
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


async def _ended(call: Call, subscription_id: str) -> Response:
    delivery = call.context.delivery
    delivery.check_here(subscription_id)
    if subscription_id in delivery and is_shared(subscription_id):
        # Others may read it; it ends when nobody asks any more.
        pass
    elif subscription_id in delivery:
        if not delivery.get(subscription_id).config.idle_expiry_s:
            raise NotAllowed(
                f"subscription {subscription_id!r} is made to last: "
                f"DELETE /v1/subscriptions/{subscription_id} ends it"
            )
        delivery.delete(subscription_id)
        # After a restart nothing of it is logged any more.
        with suppress(NotFound):
            call.context.subscriptions.unsubscribe(subscription_id)
    else:
        call.context.subscriptions.unsubscribe(subscription_id)
    await call.wait_durable()
    return json_response({"id": subscription_id, "status": "unsubscribed"})


def _new_id(call: Call) -> str:
    """An id whose slot this node has; it was asked as the home, which has one at least."""
    delivery = call.context.delivery
    if not delivery.slots:
        raise led_elsewhere()
    return next(filter(delivery.serves, iter(call.context.subscriptions.new_id, None)))


def _is_made_elsewhere(call: Call, topic: str) -> bool:
    """Whether a topic is to be made, and by another node."""
    if is_pattern(topic):
        return False
    check_topic_name(topic)
    return call.engine.topic_get(topic) is None and not call.engine.leads_topic(topic)


def _topics(members: dict[str, object]) -> list[str]:
    listed = members.get("topics")
    if listed is not None and not isinstance(listed, list):
        raise invalid_body()
    topics = list(listed or [])
    if not all(isinstance(topic, str) for topic in topics):
        raise invalid_body()
    single = text_member(members, "topic")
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
