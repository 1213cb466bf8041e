"""Lease, settle, cancel and promote jobs."""

import time
from dataclasses import replace
from typing import Any

from sprawl.client.replies import ReplyAddress
from tests.accounting.context import VERBS, Context
from tests.accounting.model import Delivery, Message, Reply, Subscription, Violation
from tests.accounting.operations.nodes import restart_nodes
from tests.accounting.operations.registry import Uses, operation


@operation(5, Uses.CONSUMER)
def pull(context: Context) -> None:
    """Lease messages and keep them for later steps."""
    lease_some(context)


def lease_some(context: Context, subscription: Subscription | None = None) -> None:
    subscription = subscription or context.choose(context.model.subscriptions)
    context.pull(subscription, context.random.randint(1, 8))
    for one in subscription.leased:
        # A timeout of the last attempt would dead-letter the message at an unknown time.
        if one.lease is not None and subscription.is_last_attempt(one.lease):
            may_fail = one.is_active and one.message.removable_by != "ttl"
            context.settle(subscription, one, context.choose(VERBS) if may_fail else "ack")


@operation(2, Uses.CONSUMER)
def repeat_pull(context: Context) -> None:
    """Send a pull twice with one id. The repeat must lease nothing else."""
    client, pull_id = context.client, context.step_id
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    context.observe_elections()
    epoch, crashes = context.model.epoch, context.model.crashes
    leased = context.pull(subscription, context.random.randint(1, 8), pull_id=pull_id)
    first = {one.lease.ack_id: one for one in leased if one.lease is not None}
    with context.scheduler.uninterrupted():
        context.deployment.await_kills()
        found = client.call("POST", f"{subscription.path}:pull", {}, headers={"Pull-Id": pull_id})
    subscription.has_unknown_leases |= client.was_retried
    context.observe_elections()
    repeated = {one["ack_id"]: one for one in found["messages"]}
    is_same_process = context.model.crashes == crashes
    is_certain = first and not any(one.message.removable_by for one in leased)
    # A repeat omits a compacted topic's message that has left memory (docs/reference/subscriptions.md).
    required = {
        at for at, one in first.items() if one.is_copy or not one.message.topic.is_compacted
    }
    # If it omits all messages, it is an ordinary pull.
    is_ordinary = not required and repeated.keys().isdisjoint(first)
    is_correct = is_ordinary or required <= repeated.keys() <= first.keys()
    if is_certain and not is_correct and context.model.epoch == epoch and is_same_process:
        raise Violation(f"the repeat of a pull got {found}, and the first got {leased}", "Q1")
    for ack_id in repeated.keys() - first.keys():
        leased.append(context.record_lease(subscription, repeated[ack_id], is_durable=True))
    for one in leased:
        context.settle(subscription, one, context.choose(VERBS))


@operation(3, Uses.CONSUMER | Uses.NODES)
def abandon_prefetched(context: Context) -> None:
    """Prefetch messages, start some, and let the leases expire. Only a start uses an attempt."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    pull_id = context.step_id
    leased = context.pull(
        subscription, context.random.randint(1, 8), pull_id=pull_id, prefetches=True
    )
    started = [one for one in leased if context.random.random() < 0.4]
    for one in started:
        context.extend(subscription, one, started=True)
    if context.random.random() < 0.3:
        restart_nodes(context, is_graceful=False)
    for one in leased:
        if (lease := one.lease) is None:
            continue
        # A message that a timeout leaves with one attempt or none is isolated or dead-lettered.
        is_near_end = subscription.is_last_attempt(replace(lease, attempt=lease.attempt + 1))
        if one.message.removable_by or (is_near_end and not lease.is_unstarted):
            context.settle(subscription, one, "ack")
        else:
            context.expire(subscription, one)


@operation(2, Uses.USER)
def compete_for_key(context: Context) -> None:
    """Lease a job whose key also has a dead letter, and make a delayed job with that key due."""
    model = context.model
    subscription = context.choose(
        [one for one in model.subscriptions if one.config["order"] == "key"]
    )
    topic = context.choose([one for one in model.live_topics if subscription.reads(one)])
    key = context.step_id
    context.drain(subscription)

    def lease(message: Message) -> Delivery:
        delivery = subscription.deliveries[message.payload]
        context.wait_until(
            f"{message} arrives", lambda: context.pull(subscription, 9) and delivery.lease
        )
        return delivery

    context.settle(subscription, lease(context.publish(topic, key=key)), "term")
    lease(context.publish(topic, key=key))
    context.publish(topic, delay_s=0.2, key=key)
    context.sleep(0.2)
    lease_some(context, subscription)


@operation(8, Uses.CONSUMER)
def settle(context: Context) -> None:
    """Ack, nack or term some messages, including ones that earlier steps leased."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    fresh = context.pull(subscription, context.random.randint(1, 8))
    for one in subscription.leased:
        if one in fresh or context.random.random() < 0.5:
            _reply(context, one.message)
            # The dead letter of a deleted topic's message would be stored only after an undelete.
            context.settle(subscription, one, context.choose(VERBS) if one.is_active else "ack")


@operation(4, Uses.USER)
def cancel(context: Context) -> None:
    """Cancel some messages in all their subscriptions, whatever their state."""
    model = context.model
    messages = [
        one for topic in model.live_topics for one in topic.readable if not one.removable_by
    ]
    for message in context.choose_some(messages)[:4]:
        # Every other message that has its own idempotency key is cancelled by that key.
        name = message.payload if message.has_idempotency_key and message.offset % 2 else message.id
        found = context.client.call("POST", f"/v1/messages/{name}:cancel")
        results = {one["name"]: one["result"] for one in found["subscriptions"]}
        uncertain = {one["name"] for one in found["subscriptions"] if one.get("uncertain")}
        stopping = {one["name"] for one in found["subscriptions"] if one.get("stopping")}
        context.log(f"{message}: {results}, uncertain in {uncertain}")
        context.observe_elections()
        # A cancellation releases the idempotency key.
        message.request = None
        targets = [
            (subscription, _cancel_target(subscription, delivery))
            for subscription, delivery in model.deliveries_of(message)
        ]
        for subscription, delivery in targets:
            result = results.get(subscription.name)
            if subscription.name in uncertain and model.faults:
                result = "cancelled"
            if result not in _cancel_results(context, subscription, delivery):
                raise Violation(f"cancel of {delivery} in {subscription.name} is {result}", "Q3")
            if result == "cancelled":
                delivery.state, delivery.lease = "cancelled", None
        for subscription, delivery in targets:
            if subscription.name in stopping:
                _end_cancelled_attempt(context, subscription, delivery)


def _cancel_target(subscription: Subscription, delivery: Delivery) -> Delivery:
    """Return a redriven message's newest pending or cancelled copy, or else ``delivery``."""
    if delivery.state in {"pending", "cancelled"}:
        return delivery
    copies = [
        one
        for one in subscription.deliveries.values()
        if one.message is delivery.message and one.state in {"pending", "cancelled"}
    ]
    return copies[-1] if copies else delivery


def _end_cancelled_attempt(
    context: Context, subscription: Subscription, delivery: Delivery
) -> None:
    """Act as the worker of a cancelled job. Only an ack may keep it from ending as cancelled."""
    client, lease, expected = context.client, delivery.lease, {"cancelled"}
    if lease is not None:
        ids, verb = {"ack_ids": [lease.ack_id]}, context.choose([*VERBS, "extend"])
        (status,) = client.call("POST", f"{subscription.path}:heartbeat", ids)["results"]
        if status not in {"cancelled", "unknown"}:
            raise Violation(f"the heartbeat of the cancelled {delivery} is {status}", "Q3")
        body = ids | {"lease_s": 0.1} if verb == "extend" else ids
        (result,) = client.call("POST", f"{subscription.path}:{verb}", body)["results"]
        context.log(f"{subscription.name}: {verb} of the cancelled job is {result}")
        if verb == "ack" and (result == "ok" or client.was_retried):
            expected = {"acknowledged"} if result == "ok" else {"acknowledged", "cancelled"}
    found: dict[str, Any] = {}

    def has_ended() -> bool:
        path = f"{subscription.path}/messages/{delivery.message.id}"
        found.update(client.call("GET", path))
        return found.get("state") != "leased"

    limit_s = subscription.config["lease_s"] + 60
    context.wait_until(f"the attempt of {delivery} ends", has_ended, limit_s, "Q3")
    if found.get("state") not in expected:
        raise Violation(f"the cancelled {delivery} is {found}, expected {expected}", "Q3")
    delivery.state, delivery.lease, delivery.has_cause = found["state"], None, True


def _cancel_results(context: Context, subscription: Subscription, delivery: Delivery) -> set[str]:
    if delivery.state == "cancelled":
        return {"cancelled"}
    if delivery.state != "pending":
        return {"settled", "cancelled"} if subscription.may_repeat(delivery) else {"settled"}
    if delivery.lease is not None and delivery.lease.needs_confirmation:
        return {"cancelled"}
    if context.model.is_valid(delivery.lease, time.time()):
        return {"leased"}
    may_be_leased = delivery.lease is not None or subscription.has_unknown_leases
    return {"cancelled", "leased"} if may_be_leased else {"cancelled"}


@operation(2, Uses.USER)
def promote(context: Context) -> None:
    """Make a delayed message due in one subscription. It must stay delayed in the others."""
    model, client = context.model, context.client
    context.publish(context.choose(model.live_topics), delay_s=3_600)
    subscription, delivery = context.choose(
        [
            (subscription, one)
            for subscription in model.subscriptions
            for one in subscription.active
            if one.is_postponed and not one.message.removable_by
        ]
    )
    body = {"subscription": subscription.name}
    found = client.call("POST", f"/v1/messages/{delivery.message.id}:promote", body)
    context.log(f"{delivery.message}: {found}")
    if not (found["promoted"] or client.was_retried):
        raise Violation(f"{delivery.message} was not promoted in {subscription.name}")
    delivery.is_promoted = True


@operation(1.5, Uses.CONSUMER | Uses.NODES)
def retry_all(context: Context) -> None:
    """End an hour's backoff of some messages. Those published with a delay must stay delayed."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    for one in context.pull(subscription, context.random.randint(1, 8)):
        context.settle(subscription, one, "nack", delay_s=3_600)
    if context.random.random() < 0.3:
        restart_nodes(context, is_graceful=context.choose([True, False]))
    context.log(str(context.client.call("POST", f"{subscription.path}:retry", {})))


@operation(1, Uses.CONSUMER)
def drain(context: Context) -> None:
    context.drain(context.choose(context.model.subscriptions))


@operation(1.5, Uses.USER)
def request(context: Context) -> None:
    """Publish a request, handle it, and reply twice. Its requester may collect the first reply later."""
    model, client = context.model, context.client
    topic = context.choose(model.live_topics)
    subscription = context.choose([one for one in model.subscriptions if one.reads(topic)])
    path = f"{topic.path}/replies"
    message = context.publish_request(topic)
    context.drain(subscription)
    _reply(context, message)
    client.call("PUT", _reply_path(message), {"json": "second"})
    other = client.call("POST", f"{path}:receive", {"secret": ReplyAddress(topic.name).secret})
    if other["reply"] is not None:
        raise Violation(f"another client got the reply to {message}: {other}", "isolation")
    if not context.deployment.is_simulated or context.random.random() < 0.3:
        receive_replies(context)


def _reply(context: Context, message: Message) -> None:
    """Reply to a message if it is an unanswered request. Renaming its topic voids the address."""
    model, topic, secret = context.model, message.topic, message.reply_secret
    if secret is None or topic.is_deleted or not message.reply_to.startswith(f"{topic.name}/"):
        return
    context.deployment.await_kills()
    faults = context.client.epoch(), model.crashes, model.handovers
    path, message.reply_secret = f"{topic.path}/replies:receive", None
    model.replies.append(Reply(message, path, secret, time.time(), *faults))
    context.client.call("PUT", _reply_path(message), _reply_body(message))


def _reply_body(message: Message) -> dict[str, str]:
    """Return a unique reply that does not contain the payload, which an erasure must remove."""
    return {"json": message.payload.upper()}


def _reply_path(message: Message) -> str:
    return f"{message.topic.path}/replies/{message.reply_to.rpartition('/')[2]}"


def receive_replies(context: Context) -> None:
    """Receive the waiting replies. Each is in memory for 30 s, and a planned move passes it on."""
    model, client = context.model, context.client
    while model.replies:
        reply = model.replies.pop()
        found = client.call("POST", reply.path, {"secret": reply.secret})
        had_election = client.epoch() != reply.slot_epoch and model.handovers == reply.handovers
        is_expired = time.time() > reply.sent_s + 25
        may_be_lost = had_election or is_expired or model.crashes != reply.crashes
        if found["reply"] is None and not may_be_lost:
            # The previous leader may be about to forward it.
            found = client.call("POST", reply.path, {"secret": reply.secret, "wait_s": 2})
        if found["reply"] != _reply_body(reply.request) and not may_be_lost:
            raise Violation(f"the requester of {reply.request} got {found}", "state")
