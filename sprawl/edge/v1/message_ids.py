"""Decide which message an id in a request refers to.

A publisher's id can match several messages. A lookup takes the newest one. A cancellation or a
promotion cannot be undone, so it is rejected unless the caller can have meant only one of them.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from sprawl.broker.explain.message import find_subscription
from sprawl.broker.messages.lookup import (
    SearchScope,
    await_message,
    find_message,
    is_valid_key,
    message_not_found,
    parse_message_id,
)
from sprawl.broker.search.key_search import KeyMatch
from sprawl.broker.topics.names import check_topic_name, reads_topic, subscribed_names
from sprawl.delivery.state.config import check_name
from sprawl.edge.request.call import Call
from sprawl.errors import Conflict, Expired, NotFound
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType

_LISTED_MAX: Final = 10


def search_scope(call: Call, topic: str | None, subscription: str | None = None) -> SearchScope:
    """Return the topics in which to search. Raises InvalidRequest, NotAllowed or NotFound."""
    principal, config = call.principal, None
    patterns: tuple[str, ...] = (">",)
    if not (
        principal is None
        or principal.admin
        or rights.has_any_acl(principal, ResourceType.TOPIC, AclOperation.READ)
    ):
        patterns = principal.read
    if subscription is not None:
        check_name(subscription)
        found = find_subscription(call.broker.delivery, subscription)
        if found is not None and rights.may_describe_subscription(
            principal, subscription, found.config.topics
        ):
            config, patterns = found.config, found.config.topics
        elif parse_message_id(call.path["id"]) is None:
            raise subscription_not_found(subscription)
    if topic is not None:
        rights.require_read(principal, check_topic_name(topic))
        patterns = (topic,)

    def includes(name: str) -> bool:
        is_read = config is None or reads_topic(config, subscribed_names(name))
        return is_read and topic in {None, name} and rights.may_read(principal, name)

    return SearchScope(topic, patterns, includes)


def subscription_not_found(name: str) -> NotFound:
    """Return the error for a subscription that is missing, hidden or on other topics."""
    detail = f"subscription {name} does not exist or does not read this message's topic"
    return NotFound(detail, code="subscription_not_found")


async def find_candidates(call: Call, scope: SearchScope) -> list[KeyMatch]:
    """Return the stored messages that the id matches, newest first. All are in one topic.

    Raises Conflict if it matches in several topics, and otherwise as ``find_message`` does.
    """
    message_id, matches = call.path["id"], []
    missing = message_not_found(message_id)
    if parse_message_id(message_id) is not None:
        engine, disk = call.engine, call.broker.disk_waits
        find = partial(find_message, engine, disk, message_id, call.principal, _no_match, scope)
        try:
            found = await await_message(engine, find)
        except NotFound as error:
            missing = error
        else:
            return [KeyMatch(found.message_id, found.stored["topic"], found.stored["append_ns"])]
    if is_valid_key(message_id):
        matches = await call.broker.storage.search.list_matches(
            message_id, scope.includes, scope.patterns
        )
    if not matches:
        raise missing
    # Settled and removed messages count too: the caller may be too late for the one that it means.
    if len(topics := sorted({one.topic for one in matches})) > 1:
        problem = f"messages in {len(topics)} topics ({', '.join(topics[:_LISTED_MAX])})"
        raise _ambiguous(message_id, f"{problem}; name the topic or the subscription", matches)
    if not (stored := [one for one in matches if one.append_ns]):
        raise Expired(f"message {message_id[:64]!r} has expired", code="message_expired")
    return stored


async def choose_unsettled(call: Call, candidates: list[KeyMatch], names: Sequence[str]) -> str:
    """Return the id of the only candidate that is unsettled in the subscriptions, else the newest.

    Raises Conflict if several are unsettled.
    """
    if len(candidates) == 1:
        return candidates[0].message_id
    is_unsettled = call.broker.consumers.cancellation.is_unsettled
    unsettled = [one for one in candidates if await is_unsettled(one.message_id, names)]
    if len(unsettled) > 1:
        ids = ", ".join(one.message_id for one in unsettled[:_LISTED_MAX])
        problem = f"{len(unsettled)} unsettled messages ({ids}); use one of these ids"
        raise _ambiguous(call.path["id"], problem, unsettled)
    return (unsettled or candidates)[0].message_id


async def _no_match(*_: object) -> None:
    """Skip the search by idempotency key."""


def _ambiguous(message_id: str, problem: str, matches: list[KeyMatch]) -> Conflict:
    listed = [{"id": one.message_id, "topic": one.topic} for one in matches[:_LISTED_MAX]]
    detail = f"nothing was changed, because id {message_id[:64]!r} matches {problem}"
    return Conflict(detail, code="ambiguous_message_id", members={"matches": listed})
