"""The operations that a run chooses from.

An operation sends requests through ``context.deployment`` and records their effect in
``context.model``. It raises NotApplicable, usually through ``context.choose``, if it has nothing to
act on. It returns only when its effect is decided, so that no timer races with the next step.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from sprawl.client.replies import ReplyAddress
from tests.accounting.backups import check_backup, check_bucket_restore
from tests.accounting.context import TOPIC_CONFIGS, VERBS, Context, NotApplicable
from tests.accounting.deployment import DEADLINE_S
from tests.accounting.model import DeadLetter, Delivery, Message, Subscription, Topic, Violation
from tests.support.api.imports import SOURCE
from tests.support.api.transactions import open_transaction, send, send_together
from tests.support.cloud.merging import merge_segments
from tests.support.nodes.variants.merging import STEPS

Operation = Callable[[Context], None]

OPERATIONS: dict[Operation, float] = {}
"""Every operation, with its relative frequency."""

_TOPICS_MAX = 4
_TTL_S = 2
_ACKNOWLEDGED_RETENTION_S = 1.5
# About as long as a transaction takes.
_TRANSACTION_S = 0.04


def operation(weight: float) -> Callable[[Operation], Operation]:
    def register(function: Operation) -> Operation:
        OPERATIONS[function] = weight
        return function

    return register


# Publishing


@operation(6)
def publish(context: Context) -> None:
    topic = context.choose(context.model.live_topics)
    for _ in range(context.random.randint(2, 6)):
        context.publish(topic)


@operation(2)
def publish_delayed(context: Context) -> None:
    topic = context.choose(context.model.live_topics)
    for _ in range(context.random.randint(1, 3)):
        context.publish(topic, delay_s=context.random.choice([0.2, 1, 3_600]))


@operation(2)
def expire(context: Context) -> None:
    """Publish messages with a TTL among others, do something else, and wait until they expire."""
    topic = context.choose([one for one in context.model.live_topics if not one.is_compacted])
    began_s = time.monotonic()
    messages = [context.publish(topic, ttl_s=ttl_s) for ttl_s in (_TTL_S, 0, _TTL_S, _TTL_S)]
    context.random.choice([_lease, _lease, move_to_disk, edit, lambda _: None])(context)
    context.observe_removals()
    if time.monotonic() < began_s + _TTL_S and any(one.removed_by for one in messages):
        raise Violation("a message expired early")
    _await_removal(context, [one for one in messages if one.removable_by])


# Mirrors


@operation(2)
def create_mirror(context: Context) -> None:
    """Replace a topic by a mirror. The next publish to it promotes it."""
    model = context.model
    if len(model.topics) >= _TOPICS_MAX:
        raise NotApplicable
    old = context.choose([one for one in model.live_topics if one.name in TOPIC_CONFIGS])
    _delete(context, old)
    context.create_topic(old.name, mirror=SOURCE)
    model.topics[-1].imported_ends = [0] * TOPIC_CONFIGS[old.name]["partitions"]
    import_records(context)


@operation(12)
def import_records(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.imported_ends])
    for partition in range(TOPIC_CONFIGS[topic.original_name]["partitions"]):
        context.import_records(topic, partition)


# Transactions


@operation(4)
def commit_transaction(context: Context) -> None:
    context.commit_transaction(context.draft_transaction())


@operation(2)
def commit_transactions_together(context: Context) -> None:
    """Send requests that share a transaction, with an invalid one among them, and retry each."""
    groups = [context.draft_transaction() for _ in range(context.random.randint(2, 4))]
    for number, drafts in enumerate(groups):
        for draft in drafts:
            draft["payload"] += f".{number}"
    invalid = [*context.draft_transaction("rejected"), {"topic": "a/b", "payload": "rejected"}]
    node = context.choose(context.deployment.running)
    send_together(node, [(drafts, drafts[0]["payload"]) for drafts in (invalid, *groups)])
    context.commit_transaction(*groups)


@operation(1)
def reject_transaction(context: Context) -> None:
    drafts = context.draft_transaction("rejected")
    drafts[-1] |= context.choose([{"partition": 99}, {"ttl_s": -1}, {"topic": "a/b"}])
    response = context.deployment.request("POST", "/v1/transactions", json={"messages": drafts})
    if not response.json().get("location", "").startswith(f"/messages/{len(drafts) - 1}/"):
        raise Violation(f"the invalid transaction {drafts} got {response.text}")


@operation(3)
def abort_transaction(context: Context) -> None:
    """Publish behind an open transaction, which its producer or an admin then aborts."""
    deployment, name = context.deployment, f"step-{len(context.steps)}"
    drafts = context.draft_transaction("aborted")
    records = [
        {"topic": one["topic"], "key": one["key"], "value": one["payload"]} for one in drafts
    ]
    producer = open_transaction(deployment.running, name, records)
    context.log(str(records))
    publish(context)
    if context.choose([True, False]):
        producer.abort_transaction(DEADLINE_S)
        return
    if context.random.random() < 0.3:
        restart(context)
    # The transaction may have timed out.
    response = deployment.request("POST", f"/v1/transactions/{name}:abort")
    if response.is_error and response.json()["code"] != "transaction_not_open":
        raise Violation(f"the abort of {name} failed: {response.text}")


@operation(1.5)
def interrupt_transaction(context: Context) -> None:
    """Kill the node that serves a transaction, or all nodes, and retry the transaction."""
    deployment, drafts = context.deployment, context.draft_transaction()
    node = context.choose(deployment.running)
    victims = (
        deployment.running if deployment.stopped else context.choose([[node], deployment.running])
    )
    with ThreadPoolExecutor(1) as thread:
        thread.submit(send, node, drafts, drafts[0]["payload"])
        time.sleep(context.random.uniform(0, _TRANSACTION_S))
        for victim in victims:
            deployment.stop(victim, is_graceful=False)
    context.log(f"SIGKILL {[victim.name for victim in victims]}")
    if not deployment.running:
        deployment.start_stopped()
    context.model.reload()
    context.commit_transaction(drafts)


# Consuming


@operation(5)
def pull(context: Context) -> None:
    """Lease messages and keep them for later steps."""
    _lease(context)


def _lease(context: Context, subscription: Subscription | None = None) -> None:
    subscription = subscription or context.choose(context.model.subscriptions)
    for one in context.pull(subscription, context.random.randint(1, 8)):
        # A timeout of the last attempt would dead-letter the message at an unknown time.
        if one.lease is not None and subscription.is_last_attempt(one.lease):
            is_expiring = one.message.removable_by == "ttl"
            context.settle(subscription, one, "ack" if is_expiring else context.choose(VERBS))


@operation(2)
def repeat_pull(context: Context) -> None:
    """Send a pull twice with one id. The repeat must lease nothing else."""
    if not context.has_job_state:
        raise NotApplicable
    deployment, pull_id = context.deployment, f"step-{len(context.steps)}"
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    epoch = deployment.epoch()
    leased = context.pull(subscription, context.random.randint(1, 8), pull_id=pull_id)
    first = {one.lease.ack_id: one for one in leased if one.lease is not None}
    found = deployment.call("POST", f"{subscription.path}:pull", {}, headers={"Pull-Id": pull_id})
    subscription.has_unknown_leases |= deployment.was_retried
    repeated = {one["ack_id"]: one for one in found["messages"]}
    is_certain = first and not any(one.message.removable_by for one in leased)
    if is_certain and repeated.keys() != first.keys() and deployment.epoch() == epoch:
        raise Violation(f"the repeat of a pull got {found}, and the first got {leased}")
    for ack_id in repeated.keys() - first.keys():
        leased.append(context.record_lease(subscription, repeated[ack_id], is_durable=True))
    for one in leased:
        context.settle(subscription, one, context.choose(VERBS))


@operation(3)
def abandon_prefetched(context: Context) -> None:
    """Prefetch messages, start some, and let the leases expire. Only a start uses an attempt."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    pull_id = f"step-{len(context.steps)}"
    leased = context.pull(
        subscription, context.random.randint(1, 8), pull_id=pull_id, prefetches=True
    )
    started = [one for one in leased if context.has_job_state and context.random.random() < 0.4]
    for one in started:
        context.extend(subscription, one, started=True)
    if context.has_job_state and context.random.random() < 0.3:
        _restart(context, is_graceful=False)
    for one in leased:
        if (lease := one.lease) is None:
            continue
        # A message that a timeout leaves with one attempt or none is isolated or dead-lettered.
        is_near_end = subscription.is_last_attempt(replace(lease, attempt=lease.attempt + 1))
        if one.message.removable_by or (is_near_end and not lease.is_unstarted):
            context.settle(subscription, one, "ack")
        else:
            context.expire(subscription, one)


@operation(2)
def compete_for_key(context: Context) -> None:
    """Lease a job whose key also has a dead letter, and make a delayed job with that key due."""
    model = context.model
    subscription = context.choose(
        [one for one in model.subscriptions if one.config["order"] == "key"]
    )
    topic = context.choose([one for one in model.live_topics if subscription.reads(one)])
    key = f"step-{len(context.steps)}"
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
    time.sleep(0.2)
    _lease(context, subscription)


@operation(8)
def settle(context: Context) -> None:
    """Ack, nack or term some messages, including ones that earlier steps leased."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    fresh = context.pull(subscription, context.random.randint(1, 8))
    for one in subscription.leased:
        if one in fresh or context.random.random() < 0.5:
            # The dead letter of a deleted topic's message would be stored only after an undelete.
            context.settle(subscription, one, context.choose(VERBS) if one.is_active else "ack")


@operation(4)
def cancel(context: Context) -> None:
    """Cancel some messages in all their subscriptions, whatever their state."""
    model = context.model
    messages = [
        one for topic in model.live_topics for one in topic.readable if not one.removable_by
    ]
    for message in context.choose_some(messages)[:4]:
        # Every other message that has its own idempotency key is cancelled by that key.
        name = message.payload if message.has_idempotency_key and message.offset % 2 else message.id
        found = context.deployment.call("POST", f"/v1/messages/{name}:cancel")
        results = {one["name"]: one["result"] for one in found["subscriptions"]}
        uncertain = {one["name"] for one in found["subscriptions"] if one.get("uncertain")}
        context.log(f"{message}: {results}, uncertain in {uncertain}")
        model.observe_slot_epoch(context.deployment.epoch())
        for subscription, delivery in model.deliveries_of(message):
            result = results.get(subscription.name)
            if subscription.name in uncertain and model.faults:
                result = "cancelled"
            if result not in _cancel_results(context, subscription, delivery):
                raise Violation(f"cancel of {delivery} in {subscription.name} is {result}")
            if result == "cancelled":
                delivery.state, delivery.lease = "cancelled", None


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


@operation(2)
def promote(context: Context) -> None:
    """Make a delayed message due in one subscription. It must stay delayed in the others."""
    model, deployment = context.model, context.deployment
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
    found = deployment.call("POST", f"/v1/messages/{delivery.message.id}:promote", body)
    context.log(f"{delivery.message}: {found}")
    if not (found["promoted"] or deployment.was_retried):
        raise Violation(f"{delivery.message} was not promoted in {subscription.name}")
    delivery.is_promoted = True


@operation(1.5)
def retry_all(context: Context) -> None:
    """End an hour's backoff of some messages. Those published with a delay must stay delayed."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    for one in context.pull(subscription, context.random.randint(1, 8)):
        context.settle(subscription, one, "nack", delay_s=3_600)
    if context.random.random() < 0.3:
        restart(context)
    context.log(str(context.deployment.call("POST", f"{subscription.path}:retry", {})))


@operation(1.5)
def reset_group(context: Context) -> None:
    """Move a consumer group to a message. A preview of another reset must change nothing."""
    deployment, topic = context.deployment, context.choose(context.model.live_topics)
    target = context.choose([one for one in topic.readable if not one.removable_by])
    path = f"{topic.group_path}/offsets:reset"
    body = {"topic": topic.name, "partitions": [target.partition]}
    deployment.call("POST", path, body | {"to": f"offset:{target.offset}"})
    context.log(str(target))
    topic.group_offsets[target.partition] = target.offset
    body["to"] = "time:2000-01-01"
    (found,) = deployment.call("POST", f"{path}?dry_run=true", body)["offsets"]
    if not found["offset"] <= found["previous_offset"] == target.offset < found["end_offset"]:
        raise Violation(f"after a reset to {target}, the preview of {body} is {found}")


@operation(1)
def drain(context: Context) -> None:
    context.drain(context.choose(context.model.subscriptions))


@operation(1.5)
def request(context: Context) -> None:
    """Publish a request, handle it, and reply twice. Only its requester gets the first reply."""
    deployment, topic = context.deployment, context.choose(context.model.live_topics)
    subscription = context.choose([one for one in context.model.subscriptions if one.reads(topic)])
    address = ReplyAddress(topic.name)
    message = context.publish(topic, reply_to=address.header)
    context.drain(subscription)
    path, epoch = f"/v1/topics/{topic.name}/replies", deployment.epoch()
    for result in (message.payload, "second"):
        deployment.call("PUT", f"{path}/{address.header.rpartition('/')[2]}", {"json": result})
    secrets = (ReplyAddress(topic.name).secret, address.secret)
    other, own = (deployment.call("POST", f"{path}:receive", {"secret": one}) for one in secrets)
    # A reply is held in memory, so an election may lose it.
    is_lost = own["reply"] != {"json": message.payload} and deployment.epoch() == epoch
    if is_lost or other["reply"] is not None:
        raise Violation(f"the requester of {message} got {own}, and another client got {other}")


@operation(1.5)
def seek(context: Context) -> None:
    subscription = context.choose(context.model.subscriptions)
    start = context.choose(["earliest", "earliest", "latest"])
    context.deployment.call("POST", f"{subscription.path}:seek", {"from": start})
    context.log(f"{subscription.name} to {start}")
    for one in subscription.deliveries.values():
        if start == "latest" or not one.is_copy:
            subscription.seek(
                one, is_skipped=start == "latest", has_job_state=context.has_job_state
            )


@operation(1)
def seek_partition(context: Context) -> None:
    subscription = context.choose(context.model.subscriptions)
    topic = context.choose([one for one in context.model.live_topics if subscription.reads(one)])
    target = context.choose(topic.readable)
    offset = {"topic": topic.name, "partition": target.partition, "offset": target.offset}
    context.deployment.call("POST", f"{subscription.path}:seek", {"offsets": [offset]})
    context.log(f"{subscription.name} to {target}")
    for message in topic.messages:
        if message.partition == target.partition:
            delivery = subscription.deliveries[message.payload]
            subscription.seek(
                delivery, is_skipped=target.follows(message), has_job_state=context.has_job_state
            )


@operation(2)
def edit(context: Context) -> None:
    subscription = context.choose(context.model.subscriptions)
    name, values = context.choose(
        [
            ("order", ["key", "none"]),
            ("max_in_flight", [3, 1_000]),
            ("max_rate", [0, 1_000]),
            ("fair", [False, True]),
            ("max_in_flight_per_key", [0, 1, 2]),
            ("retry", [[0], [0.3]]),
            ("hold_retention", [False, True]),
            ("dead_letter", [f"{subscription.name}.dead", "shared.dead"]),
        ]
    )
    value = context.choose([one for one in values if one != subscription.config.get(name)])
    changes = {name: value}
    # A limit per key requires fair delivery without key order.
    if name == "max_in_flight_per_key" and value:
        changes |= {"fair": True, "order": "none"}
    elif name in {"fair", "order"}:
        changes["max_in_flight_per_key"] = 0
    subscription.config |= changes
    for one in subscription.leased:
        one.holds_key &= subscription.config["order"] == "key"
    context.deployment.call("PUT", f"{subscription.path}?replace=true", subscription.config)
    context.log(f"{subscription.name}: {changes}")
    context.model.reload(keeps_leases=True)


# Dead letters


@operation(3)
def redrive(context: Context) -> None:
    subscription, letters = _run_dead_letter_job(context, "redrive")
    for letter in letters:
        subscription.redrive(letter)
    # The leases of earlier steps may hold the keys of the copies.
    _lease(context, subscription)


@operation(1.5)
def purge_dead_letters(context: Context) -> None:
    for letter in _run_dead_letter_job(context, "purge-dead-letters")[1]:
        letter.state = "purged"


def _run_dead_letter_job(context: Context, action: str) -> tuple[Subscription, list[DeadLetter]]:
    subscription = context.choose([one for one in context.model.subscriptions if one.listed])
    letters = context.choose_some(subscription.listed)
    body: dict[str, object] = {"id": f"step-{len(context.steps)}"}
    if len(letters) < len(subscription.listed):
        body["filter"] = {"ids": [letter.id for letter in letters]}
    context.log(f"{subscription.name}: {[(one.message.payload, one.id) for one in letters]}")
    job = context.deployment.call("POST", f"{subscription.path}:{action}", body)

    def has_ended() -> bool:
        if job["state"] == "running":
            job.update(context.deployment.call("GET", f"{subscription.path}:redrive"))
        return job["state"] != "running"

    context.wait_until(f"the job {action} ends", has_ended)
    if (job["state"], job["messages"]) != ("done", len(letters)):
        raise Violation(f"{action} of {len(letters)} dead letters ended as {job}")
    return subscription, letters


# Removing messages


@operation(1)
def purge_topic(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.readable])
    context.deployment.call("POST", f"/v1/topics/{topic.name}:purge", {})
    context.log(topic.name)
    for message in topic.readable:
        message.removable_by = "purge"
    _await_removal(context, topic.readable)


@operation(2)
def lower_retention(context: Context) -> None:
    """Limit a topic's age or count, and lift the limit again once it has taken effect."""
    topics = [one for one in context.model.live_topics if one.readable and not one.is_compacted]
    topic = context.choose(topics)
    name = context.choose(["age_s", "count"])
    # Both limits are 1, so a count keeps the newest message of each partition.
    excess = [
        one
        for one in topic.readable
        if name == "age_s" or any(later.follows(one) for later in topic.readable)
    ]
    for message in excess:
        if not _is_held(context, message):
            message.removable_by = "retention"
    context.configure_topic(topic, retention={name: 1})
    model = context.model
    # A hold lags behind the acks, and a count is a minimum in a segment with hidden offsets.
    if any(one.config.get("hold_retention") for one in model.subscriptions) or (
        name == "count" and model.has_bucket and model.has_transactions
    ):
        _reclaim(context)
    else:
        _await_removal(context, excess)
    context.configure_topic(topic, retention={name: None})


@operation(2)
def remove_acknowledged(context: Context) -> None:
    """Turn acknowledged retention on until it has taken effect. No pending message may go."""
    model = context.model
    topic = context.choose(
        [one for one in model.live_topics if one.readable and not one.is_compacted]
    )
    if is_drained := context.choose([False, True]):
        for subscription in model.subscriptions:
            context.drain(subscription)
    settled = [one for one in topic.readable if not _is_needed(model.subscriptions, one)]
    for message in settled:
        message.removable_by = "retention"
    context.configure_topic(topic, retention={"acknowledged": True})
    # Restored progress keeps messages until a pull has passed them, or until a delay ends.
    postponed = {one.partition for one in topic.messages if one.is_postponed}
    if is_drained:
        _await_removal(context, [one for one in settled if one.partition not in postponed])
    else:
        time.sleep(_ACKNOWLEDGED_RETENTION_S)
    context.configure_topic(topic, retention={"acknowledged": False})


@operation(1.5)
def compact(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.is_compacted])
    for message in topic.readable:
        is_replaced = any(one.key == message.key and one.follows(message) for one in topic.readable)
        if is_replaced and not _is_held(context, message):
            message.removable_by = "compaction"
    context.configure_topic(topic, min_compaction_lag_s=0)
    _move(context, topic, "cloud" if context.deployment.has_bucket else "disk")
    _reclaim(context)
    context.configure_topic(topic, min_compaction_lag_s=3_600)


@operation(1)
def erase(context: Context) -> None:
    """Erase the removed messages from storage, which must not affect the others."""
    if context.deployment.stopped:
        raise NotApplicable
    job = context.deployment.call("POST", "/v1/compactions")

    def has_ended() -> bool:
        job.update(context.deployment.call("GET", f"/v1/compactions/{job['id']}"))
        return job["state"] != "running"

    try:
        context.wait_until("the compaction ends", has_ended)
    finally:
        context.log(str(job))
    if job["state"] != "completed":
        raise Violation("the compaction is incomplete")


def _is_held(context: Context, message: Message) -> bool:
    holders = [one for one in context.model.subscriptions if one.config.get("hold_retention")]
    return _is_needed(holders, message)


def _is_needed(subscriptions: list[Subscription], message: Message) -> bool:
    """Return True if the message or an earlier one of its partition is pending."""
    return any(
        one.state == "pending" and (one.message is message or message.follows(one.message))
        for subscription in subscriptions
        for one in subscription.deliveries.values()
        if not one.is_copy
    )


def _reclaim(context: Context) -> None:
    for node in context.deployment.running:
        response = context.deployment.request("POST", "/store/compact", node)
        if response.is_error and response.json()["code"] != "operation_in_progress":
            raise Violation(f"POST /store/compact failed: {response.text}")


def _await_removal(context: Context, messages: list[Message]) -> None:
    def are_removed() -> bool:
        context.observe_removals()
        return all(message.removed_by for message in messages)

    context.wait_until(f"{[one.payload for one in messages]} are removed", are_removed)


# Deleting topics


@operation(1.5)
def delete_topic(context: Context) -> None:
    """Delete a topic, and often create another one with its name."""
    model = context.model
    topic = context.choose([one for one in model.live_topics if one.readable])
    _delete(context, topic)
    may_create = topic.name in TOPIC_CONFIGS and len(model.topics) < _TOPICS_MAX
    if may_create and context.random.random() < 0.6:
        context.create_topic(topic.name)


def _delete(context: Context, topic: Topic) -> None:
    context.deployment.call("DELETE", f"/v1/topics/{topic.name}", if_repeated=(404,))
    context.log(f"{topic.name} ({topic.id})")
    topic.is_deleted = True
    topic.group_offsets.clear()
    for subscription in context.model.subscriptions:
        subscription.lost.deferred = 0


@operation(4)
def undelete_topic(context: Context) -> None:
    context.undelete_topic(context.choose([one for one in context.model.topics if one.is_deleted]))


# Tiers


@operation(1)
def move_to_disk(context: Context) -> None:
    _move(context, context.choose(context.model.live_topics), "disk")


@operation(1)
def move_to_cloud(context: Context) -> None:
    if not context.deployment.has_bucket:
        raise NotApplicable
    _move(context, context.choose(context.model.live_topics), "cloud")


@operation(1.5)
def merge(context: Context) -> None:
    _prepare_merge(context)
    merge_segments(context.deployment.running)


@operation(1)
def interrupt_merge(context: Context) -> None:
    """Kill the coordinator after a step of a merge. A cluster runs the next steps without it."""
    _prepare_merge(context)
    deployment, step = context.deployment, context.choose(list(STEPS))
    context.log(f"SIGKILL after {step}")
    deployment.stop(merge_segments(deployment.running, step), is_graceful=False)
    if not deployment.is_cluster:
        deployment.start_stopped()
    context.model.reload()


def _prepare_merge(context: Context) -> None:
    if context.deployment.stopped:
        raise NotApplicable
    move_to_cloud(context)


def _move(context: Context, topic: Topic, tier: str) -> None:
    deployment = context.deployment
    deployment.call("POST", "/store/tiers", {"topic": topic.name, "tier": tier})
    context.log(f"{topic.name} to {tier}")

    def is_moved() -> bool:
        partitions = deployment.call("GET", f"/v1/topics/{topic.name}")["partitions"]
        return sum(one["tiers"][tier]["messages"] for one in partitions) >= len(topic.readable)

    if tier == "cloud":
        # An upload that takes longer overlaps with the next steps, which is valid too.
        with suppress(Violation):
            context.wait_until("the upload ends", is_moved, seconds=5)


@operation(1)
def back_up(context: Context) -> None:
    if context.deployment.stopped:
        raise NotApplicable
    check_backup(context)


@operation(1)
def restore_bucket(context: Context) -> None:
    if context.deployment.stopped or context.deployment.bucket is None:
        raise NotApplicable
    check_bucket_restore(context, context.deployment.bucket)


# Faults


@operation(1.5)
def restart(context: Context) -> None:
    """Stop or kill all nodes, and start them again."""
    _restart(context, is_graceful=context.choose([True, False]))


@operation(1)
def kill_all(context: Context) -> None:
    """Kill all nodes right after a pull. A pull with an id keeps its leases."""
    _lease(context)
    _restart(context, is_graceful=False)


def _restart(context: Context, *, is_graceful: bool) -> None:
    context.log("SIGTERM" if is_graceful else "SIGKILL")
    for node in context.deployment.running:
        context.deployment.stop(node, is_graceful=is_graceful)
    context.deployment.start_stopped()
    context.model.reload(keeps_leases=is_graceful and not context.deployment.is_cluster)


@operation(1.5)
def fail_over(context: Context) -> None:
    """Stop or kill the leader of a partition. The next steps run without it."""
    deployment = context.deployment
    if not deployment.is_cluster or deployment.stopped:
        raise NotApplicable
    topic = context.choose(context.model.live_topics)
    partition = context.choose(deployment.call("GET", f"/v1/topics/{topic.name}")["partitions"])
    node = context.choose([one for one in deployment.nodes if one.name == partition["leader"]])
    is_graceful = context.choose([True, False])
    context.log(f"{'SIGTERM' if is_graceful else 'SIGKILL'} {node.name}")
    deployment.stop(node, is_graceful=is_graceful)
    context.model.reload()


@operation(4)
def rejoin(context: Context) -> None:
    context.log(context.choose(context.deployment.stopped).name)
    context.deployment.start_stopped()
    context.model.reload()
