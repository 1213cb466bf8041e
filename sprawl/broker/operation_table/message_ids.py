"""Decide which message an id in a request refers to.

A publisher's id can match several messages. A lookup takes the newest one. A cancellation or a
promotion cannot be undone, so it is rejected unless the caller can have meant only one of them.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from sprawl.broker.explain.message import find_subscription
from sprawl.broker.messages.lookup import (
    SearchScope,
    await_message,
    find_message,
    is_valid_key,
    message_not_found,
    parse_message_id,
)
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.subscriptions import ExplainDelivery
from sprawl.broker.search.key_search import KeyMatch
from sprawl.broker.subscriptions.access import may_change_messages
from sprawl.broker.topics.names import check_topic_name, reads_topic, subscribed_names
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import check_name
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.errors import Conflict, Expired, NotFound
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType

_LISTED_MAX: Final = 10
_UNSETTLED_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased"})


class MessageTarget(NamedTuple):
    """A message's id as a client gave it, with the topic or subscription that it named."""

    id: str
    topic: str | None
    subscription: str | None


def search_scope(
    it: Execution, message_id: str, topic: str | None, subscription: str | None = None
) -> SearchScope:
    """Return the topics in which to search. Raises InvalidRequest, NotAllowed or NotFound."""
    principal, config = it.principal, None
    patterns: tuple[str, ...] = (">",)
    if not (
        principal is None
        or principal.admin
        or rights.has_any_acl(principal, ResourceType.TOPIC, AclOperation.READ)
    ):
        patterns = principal.read
    if subscription is not None:
        check_name(subscription)
        found = find_subscription(it.broker.delivery, subscription)
        if found is not None and rights.may_describe_subscription(
            principal, subscription, found.config.topics
        ):
            config, patterns = found.config, found.config.topics
        elif parse_message_id(message_id) is None:
            raise _subscription_not_found(subscription)
    if topic is not None:
        rights.require_read(principal, check_topic_name(topic))
        patterns = (topic,)

    def includes(name: str) -> bool:
        is_read = config is None or reads_topic(config, subscribed_names(name))
        return is_read and topic in {None, name} and rights.may_read(principal, name)

    return SearchScope(topic, patterns, includes)


def is_visible(it: Execution, subscription: SubscriptionInfo) -> bool:
    """Return True if the caller may know of a subscription."""
    name, topics = subscription.name, subscription.config.topics
    return rights.may_describe_subscription(it.principal, name, topics)


async def find_subscribers(it: Execution, topic: str, wanted: str | None) -> list[SubscriptionInfo]:
    """Return all subscriptions of a topic, or only ``wanted``, which the caller must be able to see."""
    found = await subscribers_of(it.broker.delivery, topic)
    if wanted is None:
        return found
    if not (found := [one for one in found if one.name == wanted and is_visible(it, one)]):
        raise _subscription_not_found(wanted)
    return found


async def authorize_change(
    it: Execution, target: MessageTarget, verb: str
) -> tuple[str, list[str]]:
    """Return the broker id of the message to change, and the subscriptions in which to do so."""
    message_id, topic, wanted = target
    candidates = await _find_candidates(it, message_id, search_scope(it, message_id, topic, wanted))
    subscribers = await find_subscribers(it, candidates[0].topic, wanted)
    if not all(may_change_messages(it.principal, one.name, one.config) for one in subscribers):
        action = f"{verb} the message in that subscription"
        if wanted is None:
            action = f"{verb} the message in all of its subscriptions; name one in `subscription`"
        raise rights.forbidden(it.principal, action)
    names = [one.name for one in subscribers]
    return await _choose_unsettled(it, message_id, candidates, names), names


def _subscription_not_found(name: str) -> NotFound:
    """Return the error for a subscription that is missing, hidden or on other topics."""
    detail = f"subscription {name} does not exist or does not read this message's topic"
    return NotFound(detail, code="subscription_not_found")


async def _find_candidates(it: Execution, message_id: str, scope: SearchScope) -> list[KeyMatch]:
    """Return the stored messages that the id matches, newest first. All are in one topic.

    Raises Conflict if it matches in several topics, and otherwise as ``find_message`` does.
    """
    missing, matches = message_not_found(message_id), []
    if parse_message_id(message_id) is not None:
        engine, disk = it.broker.engine, it.broker.disk_waits
        find = partial(find_message, engine, disk, message_id, it.principal, _no_match, scope)
        try:
            found = await await_message(engine, find)
        except NotFound as error:
            missing = error
        else:
            return [KeyMatch(found.message_id, found.stored["topic"], found.stored["append_ns"])]
    if is_valid_key(message_id):
        matches = await it.broker.storage.search.list_matches(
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


async def _choose_unsettled(
    it: Execution, message_id: str, candidates: list[KeyMatch], names: Sequence[str]
) -> str:
    """Return the id of the only candidate that is unsettled in the subscriptions, else the newest.

    Raises Conflict if several are unsettled.
    """
    if len(candidates) == 1:
        return candidates[0].message_id
    unsettled = [one for one in candidates if await _is_unsettled(it, one.message_id, names)]
    if len(unsettled) > 1:
        ids = ", ".join(one.message_id for one in unsettled[:_LISTED_MAX])
        problem = f"{len(unsettled)} unsettled messages ({ids}); use one of these ids"
        raise _ambiguous(message_id, problem, unsettled)
    return (unsettled or candidates)[0].message_id


async def _is_unsettled(it: Execution, message_id: str, names: Sequence[str]) -> bool:
    """Return True if one of the named subscriptions has yet to settle the message."""
    for name in names:
        try:
            found = await it.broker.operations.run(ExplainDelivery(name, message_id))
        except Expired:
            return False
        except NotFound as error:
            # The subscription has just changed, or has not added a new topic yet.
            raise not_leader_error() from error
        if found.state in _UNSETTLED_STATES and not found.redriven:
            return True
    return False


async def _no_match(*_: object) -> None:
    """Skip the search by idempotency key."""


def _ambiguous(message_id: str, problem: str, matches: list[KeyMatch]) -> Conflict:
    listed = [{"id": one.message_id, "topic": one.topic} for one in matches[:_LISTED_MAX]]
    detail = f"nothing was changed, because id {message_id[:64]!r} matches {problem}"
    return Conflict(detail, code="ambiguous_message_id", members={"matches": listed})
