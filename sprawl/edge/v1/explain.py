"""Handlers that explain where a message is."""

import asyncio
from typing import Final

from starlette.responses import Response

from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.explain.message import expiry_of, subscribers_of
from sprawl.broker.operations.requests import DeliveryStatus, ExplainDelivery
from sprawl.broker.topics.lookup import find_topic
from sprawl.client.timestamps import format_timestamp
from sprawl.delivery.state.config import check_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339_or_none
from sprawl.edge.schemas.explain import DeliveryExplanation, Explanation
from sprawl.errors import NotFound, SprawlError
from sprawl.limits import EXPLAIN_SUBSCRIPTIONS_MAX

_REQUESTS_AT_ONCE: Final = 16


async def message(call: Call) -> Response:
    """Return a message's location, expiry and state in each subscription."""
    found = await call.find_message(call.path["id"])
    topic = find_topic(call.engine, found.stored["topic"])
    (slot,) = call.view.cluster.slots([topic["partitions"][found.partition]["slot"]])
    expires_ns, expires_by = expiry_of(call.engine, topic, found.stored) or (None, None)
    names = await _subscriptions(call, topic["name"])
    document: Explanation = {
        "id": found.message_id,
        "topic": origin_of(found)[1],
        "partition": found.partition,
        "offset": found.offset,
        "timestamp": format_timestamp(found.stored["timestamp_ms"]),
        "tier": found.tier,
        "leader": slot.leader,
        "replicas": list(slot.replicas),
        "isr": list(slot.in_sync),
        "expires": rfc3339_or_none(expires_ns),
        "expires_by": expires_by,
        "subscriptions": await _ask_owners(call, found.message_id, names),
        "subscriptions_count": len(names),
    }
    return json_response(document)


async def delivery(call: Call) -> Response:
    """Return a message's state in one subscription."""
    name = call.path["name"]
    return json_response(_describe(name, await call.broker.explain_delivery(name, call.path["id"])))


async def _subscriptions(call: Call, topic: str) -> list[str]:
    names = await subscribers_of(call.broker.delivery, topic, call.principal)
    if (wanted := call.query.get("subscription")) is None:
        return names
    check_name(wanted)
    if wanted not in names:
        detail = f"subscription {wanted} does not exist or does not read this message's topic"
        raise NotFound(detail, code="subscription_not_found")
    return [wanted]


async def _ask_owners(call: Call, message_id: str, names: list[str]) -> list[DeliveryExplanation]:
    limiter = asyncio.Semaphore(_REQUESTS_AT_ONCE)

    async def ask(name: str) -> DeliveryExplanation:
        try:
            async with limiter:
                found = await call.broker.operations.run(ExplainDelivery(name, message_id))
        except SprawlError as error:
            # The detail could name a dead-letter topic that the caller may not see.
            found = DeliveryStatus("unknown", f"the lookup failed with {error.code}")
        return _describe(name, found)

    return await asyncio.gather(*map(ask, names[:EXPLAIN_SUBSCRIPTIONS_MAX]))


def _describe(name: str, found: DeliveryStatus) -> DeliveryExplanation:
    return {
        "subscription": name,
        "state": found.state,
        "reason": found.reason,
        "attempts": found.attempts,
        "until": rfc3339_or_none(found.until_ns),
        "blocked_by": found.blocked_by,
        "dead_letter": found.dead_letter,
        "redriven": found.redriven,
    }
