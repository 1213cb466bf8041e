"""The steps that cancelling and promoting a message share."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from sprawl._native import may_be_generated_key
from sprawl.broker.explain.message_state import at_partition_leader, is_removed
from sprawl.broker.messages.lookup import UNCOMMITTED_REASONS, message_not_found, parse_message_id
from sprawl.broker.operation_table.job_access import (
    MessageTarget,
    is_visible,
    search_scope,
    subscription_not_found,
)
from sprawl.broker.operation_table.job_lookup import (
    explain_job,
    is_publisher,
    resolve_job,
)
from sprawl.broker.operation_table.row import Execution, Row
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.requests.subscriptions import DeliveryState
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.operations.routing import BY_SUBSCRIPTION
from sprawl.broker.search.cluster_search import complete_search
from sprawl.broker.search.job import Job
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.access import may_change_messages, require_change_messages
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.rpc.messages import Inspect, MessageState
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Expired, NotFound, SprawlError, Timeout
from sprawl.security import rights

_REQUESTS_AT_ONCE: Final = 16
_UNSETTLED_STATES: Final = frozenset({"waiting", "delayed", "blocked", "leased"})

message_change_row: Final = partial(
    Row[Any],
    route=BY_SUBSCRIPTION,
    is_write=True,
    permission="consume",
    check=lambda it, op: require_change_messages(it.principal, it.broker.delivery, op.subscription),
)


class Change(NamedTuple):
    """A message's broker id, and the subscriptions in which to change it.

    If the message was removed, ``finished`` has the final states that its records show. The caller
    must not learn the ``hidden`` names.
    """

    message_id: str
    names: list[str]
    finished: Mapping[str, DeliveryState] = {}
    hidden: Collection[str] = ()


async def find_subscribers(it: Execution, topic: str, wanted: str | None) -> list[SubscriptionInfo]:
    """Return all subscriptions of a topic, or only ``wanted``, which the caller must be able to see."""
    found = await subscribers_of(it.broker.delivery, topic)
    if wanted is None:
        return found
    if not (found := [one for one in found if one.name == wanted and is_visible(it, one)]):
        raise subscription_not_found(wanted)
    return found


async def is_proven_publisher(it: Execution, job: Job, target: MessageTarget) -> bool:
    """Return True if the caller may change a job as its publisher. Knowing a chosen id is no proof."""
    key = target.idempotency_key or target.id
    is_proven = target.is_own or job.publisher != 0 or may_be_generated_key(key)
    return is_proven and await is_publisher(it, job, target)


async def authorize_change(it: Execution, target: MessageTarget, verb: str) -> Change:
    """Find the job to change, and check the caller's rights. A publisher may cancel its own jobs."""
    scope = search_scope(it, target, includes_published=verb == "cancel")
    job = await complete_search(partial(resolve_job, it, target.id, scope, is_change=True))
    if job.message is not None and job.message.hidden_by in UNCOMMITTED_REASONS:
        reason = UNCOMMITTED_REASONS[job.message.hidden_by]
        raise NotFound(f"message {job.id} {reason}", code="message_not_found")
    if verb == "cancel" and await is_proven_publisher(it, job, target):
        subscribers = await subscribers_of(it.broker.delivery, job.topic)
        subscribers = [one for one in subscribers if target.subscription in {None, one.name}]
        if target.subscription is not None and not subscribers:
            raise subscription_not_found(target.subscription)
    else:
        subscribers = await find_subscribers(it, job.topic, target.subscription)
        _require_rights(it, job, subscribers, verb, is_named=target.subscription is not None)
    names = [one.name for one in subscribers]
    hidden = (
        () if target.subscription else [one.name for one in subscribers if not is_visible(it, one)]
    )
    for name in names if job.origin != job.id else ():
        # The id of a redriven copy also names its original, which a seek may have repeated.
        with suppress(Expired, NotFound):
            status = await explain_job(it, job, name)
            if status.state != "unknown" and not status.redriven and job.is_known_to(name):
                if status.state in _UNSETTLED_STATES:
                    return Change(job.origin, [name], hidden=hidden)
                return Change(job.origin, [], {name: status.state}, hidden)
    # A search can take a job's message from its history, without noticing its removal.
    if job.message is not None and not (names and job.histories.keys() >= {*names}):
        return Change(job.id, names, hidden=hidden)
    # Only a running attempt or a redriven copy can still be changed.
    states: dict[str, DeliveryState] = {}
    for name in names:
        if job.is_known_to(name):
            states[name] = (await explain_job(it, job, name)).state
            continue
        with suppress(Expired, NotFound):
            if (await explain_job(it, job, name)).state == "leased":
                states[name] = "leased"
    if not states:
        raise Expired(f"message {job.id} has expired", code="message_expired")
    finished = {name: one for name, one in states.items() if one not in _UNSETTLED_STATES}
    return Change(job.id, [name for name in states if name not in finished], finished, hidden)


def _require_rights(
    it: Execution, job: Job, subscribers: list[SubscriptionInfo], verb: str, *, is_named: bool
) -> None:
    principal = it.principal
    if not rights.may_read(principal, job.topic) and rights.may_publish(principal, job.topic):
        advice = "send the job's idempotency key, or publish jobs with an id"
        raise rights.forbidden(principal, f"{verb} a job that may be another publisher's; {advice}")
    if not all(may_change_messages(principal, one.name, one.config) for one in subscribers):
        place = (
            "that subscription"
            if is_named
            else "all of its subscriptions; name one in `subscription`"
        )
        raise rights.forbidden(principal, f"{verb} the message in {place}")


async def run_in_subscriptions[Result](
    router: OperationRouter, operations: Mapping[str, Operation[Result]], success: str
) -> dict[str, Result]:
    """Run each subscription's operation, and return the results of those that still exist.

    ``success`` is the result that means a change. Raises Timeout if it was made in only some.
    """
    limiter = asyncio.Semaphore(_REQUESTS_AT_ONCE)
    results: dict[str, Result] = {}
    errors: list[SprawlError] = []

    async def run_in(name: str) -> None:
        try:
            async with limiter:
                results[name] = await router.run(operations[name])
        except SprawlError as error:
            if error.code != "subscription_not_found":
                errors.append(error)

    runs = [*map(run_in, operations)]
    await (runs[0] if len(runs) == 1 else asyncio.gather(*runs))
    if not errors:
        return dict(sorted(results.items()))
    if errors[0].retryable and success in results.values():
        detail = f"the message is {success} in only some subscriptions: {errors[0].detail}"
        raise Timeout(f"{detail}; retry the request", code="leader_lost")
    raise errors[0]


async def change_in_subscription[Request: Inspect](
    broker: BrokerServices,
    live: LiveSubscription,
    message_id: str,
    kind: type[Request],
    change: Callable[[BrokerServices, LiveSubscription, Request], Awaitable[MessageState]],
) -> MessageState:
    """As the owner of ``live``, have the leader of a message's partition run ``change``.

    If the message has been redriven, this changes its copy instead.
    """
    if (position := parse_message_id(message_id)) is None:
        raise message_not_found(message_id)
    request = kind(*position)
    locally = partial(change, broker, live, request)
    state = await at_partition_leader(broker.engine, live, request, locally)
    if state.name == "settled" or is_removed(state):
        copy = await broker.explainer_of(live).find_pending_copy(replace(state, origin=message_id))
        if copy is not None:
            return await change_in_subscription(broker, live, copy[0].id, kind, change)
    if is_removed(state):
        raise Expired(f"message {message_id} has expired", code="message_expired")
    if state.name == "missing":
        # The subscription has not added a new topic yet, or has just changed.
        raise not_leader_error()
    return state
