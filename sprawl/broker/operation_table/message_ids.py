"""Decide which message a cancellation or a promotion changes.

A publisher's id can match several messages. A lookup takes the newest one. A cancellation or a
promotion cannot be undone, so it is rejected unless the caller can have meant only one of them.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from sprawl.broker.messages.lookup import (
    SearchScope,
    find_message,
    is_valid_key,
    message_not_found,
    parse_message_id,
)
from sprawl.broker.operation_table.job_lookup import (
    MessageTarget,
    explain_job,
    find_job_by_records,
    find_on_any_node,
    is_visible,
    search_scope,
    subscription_not_found,
)
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.subscriptions import DeliveryState, ExplainDelivery
from sprawl.broker.search.key_search import KeyMatch, complete_search
from sprawl.broker.subscriptions.access import may_change_messages
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.errors import Conflict, Expired, NotFound
from sprawl.security import rights

_LISTED_MAX: Final = 10
_UNSETTLED_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased"})


class Change(NamedTuple):
    """A message's broker id, and the subscriptions in which to change it.

    If the message was removed, ``finished`` has the final states that its records show.
    """

    message_id: str
    names: list[str]
    finished: Mapping[str, DeliveryState] = {}


async def find_subscribers(it: Execution, topic: str, wanted: str | None) -> list[SubscriptionInfo]:
    """Return all subscriptions of a topic, or only ``wanted``, which the caller must be able to see."""
    found = await subscribers_of(it.broker.delivery, topic)
    if wanted is None:
        return found
    if not (found := [one for one in found if one.name == wanted and is_visible(it, one)]):
        raise subscription_not_found(wanted)
    return found


async def authorize_change(it: Execution, target: MessageTarget, verb: str) -> Change:
    """Find the message to change, and check the caller's rights in its subscriptions."""
    scope = search_scope(it, target)
    try:
        candidates = await _find_candidates(it, target.id, scope)
    except Expired, NotFound:
        job = await complete_search(partial(find_job_by_records, it, target.id, scope))
        if job is None or job.message:
            raise
        names = await _authorized_names(it, job.topic, target, verb)
        if not (recorded := [name for name in names if name in job.records]):
            raise
        # Only a redriven copy can still be changed.
        states = {name: (await explain_job(it, job, name)).state for name in recorded}
        finished = {name: one for name, one in states.items() if one not in _UNSETTLED_STATES}
        return Change(job.id, [name for name in recorded if name not in finished], finished)
    topics = {one.topic for one in candidates}
    names_by_topic = {one: await _authorized_names(it, one, target, verb) for one in topics}
    chosen = await _choose_unsettled(it, target.id, candidates, names_by_topic)
    return Change(chosen.message_id, names_by_topic[chosen.topic])


async def _authorized_names(
    it: Execution, topic: str, target: MessageTarget, verb: str
) -> list[str]:
    subscribers = await find_subscribers(it, topic, target.subscription)
    if not all(may_change_messages(it.principal, one.name, one.config) for one in subscribers):
        action = f"{verb} the message in that subscription"
        if target.subscription is None:
            action = f"{verb} the message in all of its subscriptions; name one in `subscription`"
        raise rights.forbidden(it.principal, action)
    return [one.name for one in subscribers]


async def _find_candidates(it: Execution, message_id: str, scope: SearchScope) -> list[KeyMatch]:
    """Return the stored messages that the id matches, newest first.

    Raises Conflict if an idempotency key matches in several topics, and otherwise as ``find_message`` does.
    """
    missing, matches = message_not_found(message_id), []
    if parse_message_id(message_id) is not None:
        engine, disk = it.broker.engine, it.broker.disk_waits
        find = partial(find_message, engine, disk, message_id, it.principal, _no_match, scope)
        try:
            found = await find_on_any_node(it, message_id, scope, find)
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
    # The messages of one Celery task, in contrast, pass through several topics.
    is_one_job = {one.is_job_id for one in matches if one.append_ns} == {True}
    if len(topics := sorted({one.topic for one in matches})) > 1 and not is_one_job:
        problem = f"messages in {len(topics)} topics ({', '.join(topics[:_LISTED_MAX])})"
        raise _ambiguous(message_id, f"{problem}; name the topic or the subscription", matches)
    if not (stored := [one for one in matches if one.append_ns]):
        raise Expired(f"message {message_id[:64]!r} has expired", code="message_expired")
    return stored


async def _choose_unsettled(
    it: Execution,
    message_id: str,
    candidates: list[KeyMatch],
    names_by_topic: Mapping[str, Sequence[str]],
) -> KeyMatch:
    """Return the only candidate that is unsettled in its subscriptions, else the newest.

    Raises Conflict if several are unsettled.
    """
    if len(candidates) == 1:
        return candidates[0]
    unsettled = [
        one
        for one in candidates
        if await _is_unsettled(it, one.message_id, names_by_topic[one.topic])
    ]
    if len(unsettled) > 1:
        ids = ", ".join(one.message_id for one in unsettled[:_LISTED_MAX])
        problem = f"{len(unsettled)} unsettled messages ({ids}); use one of these ids"
        raise _ambiguous(message_id, problem, unsettled)
    return (unsettled or candidates)[0]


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
        if found.state in _UNSETTLED_STATES:
            return True
    return False


async def _no_match(*_: object) -> None:
    """Skip the search by idempotency key."""


def _ambiguous(message_id: str, problem: str, matches: list[KeyMatch]) -> Conflict:
    listed = [{"id": one.message_id, "topic": one.topic} for one in matches[:_LISTED_MAX]]
    detail = f"nothing was changed, because id {message_id[:64]!r} matches {problem}"
    return Conflict(detail, code="ambiguous_message_id", members={"matches": listed})
