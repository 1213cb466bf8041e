"""Remove messages by TTL, retention, compaction, purge and erasure."""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path

from tests.accounting.bucket_contents import cluster_objects, find_payloads
from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Message, Model, Subscription, Topic, Violation
from tests.accounting.operations.jobs import lease_some
from tests.accounting.operations.publishing import publish_burst
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.operations.subscriptions import edit
from tests.accounting.operations.tiers import move_to_disk, move_to_tier

_TTL_S = 2
# Limits spare a delayed message for ten minutes after it is due. This leaves time for the step.
_DELAY_GRACE_S = 420
_ACKNOWLEDGED_RETENTION_S = 1.5
# A limit still ends unlimited retries for 3 s after it was lifted (docs/reference/subscriptions.md).
_LAST_RETRY_S = 3.2


@operation(2, Uses.USER | Uses.CONVERGED)
def expire(context: Context) -> None:
    """Publish messages with a TTL among others, do something else, and wait until they expire."""
    topic = context.choose([one for one in context.model.live_topics if not one.is_compacted])
    began_s = time.monotonic()
    messages = [context.publish(topic, ttl_s=ttl_s) for ttl_s in (_TTL_S, 0, _TTL_S, _TTL_S)]
    context.random.choice([lease_some, lease_some, move_to_disk, edit, lambda _: None])(context)
    context.observe_removals()
    if time.monotonic() < began_s + _TTL_S and any(one.removed_by for one in messages):
        raise Violation("a message expired early", "G8")
    await_removal(context, [one for one in messages if one.removable_by])


@operation(1, Uses.USER | Uses.CONVERGED)
def purge_topic(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.readable])
    context.client.call("POST", f"/v1/topics/{topic.name}:purge", {})
    context.log(topic.name)
    for message in topic.readable:
        message.removable_by = "purge"
    await_removal(context, topic.readable)


@operation(2, Uses.USER | Uses.CONVERGED | Uses.NODES)
def lower_retention(context: Context) -> None:
    """Limit a topic's age or count, and lift the limit again once it has taken effect."""
    topics = [one for one in context.model.live_topics if one.readable and not one.is_compacted]
    topic = context.choose(topics)
    name = context.choose(["age_s", "count", "count"])
    # A publish would promote a mirror.
    if topic.imported_ends is None:
        publish_burst(context, topic)
    _use_subscriptions(context, topic, lease_some, edit)
    # Both limits are 1, so a count keeps the newest message of each partition.
    excess = [
        one
        for one in topic.readable
        if name == "age_s" or any(later.follows(one) for later in topic.readable)
    ]
    for message in excess:
        if not _is_held(context, message) and not _is_kept_for_delay(context, message):
            message.removable_by = "retention"
            # Behind a delayed or failed message, a limit puts settled ones into a settled range.
            message.is_released |= not _is_pending(context, message) and any(
                message.follows(one) for one in topic.messages if one.delay_s or one.has_failed
            )
    topic.has_had_limit = True
    context.configure_topic(topic, retention={name: 1})
    model = context.model
    # A hold lags behind the acks, and a count is a minimum in a segment with hidden offsets.
    if any(one.config.get("hold_retention") for one in model.subscriptions) or (
        name == "count" and model.has_bucket and model.has_transactions
    ):
        _reclaim(context)
    else:
        # A delay also keeps the pending messages behind it once its own message is gone.
        delayed = [one for one in topic.messages if one.delay_s]
        # A failure keeps the messages from the first pending one that may have been delivered.
        failed = [one for one in topic.messages if one.has_failed]
        delayed += [
            one
            for one in topic.readable
            if _is_pending(context, one) and any(one is it or one.follows(it) for it in failed)
        ]
        # Settled delays stop protecting later messages only once restored progress is read again.
        await_removal(
            context,
            [one for one in excess if not any(one is it or one.follows(it) for it in delayed)],
        )
    context.configure_topic(topic, retention={name: None})
    if any(one.delay_s or one.has_failed for one in topic.messages) and any(
        one.reads(topic) and not one.config["max_attempts"] for one in model.subscriptions
    ):
        context.sleep(_LAST_RETRY_S)
    # Only a drain makes `lost` exact, and a later seek or purge would excuse a wrong count.
    _use_subscriptions(context, topic, _read_statistics, edit, Context.drain)


def _read_statistics(context: Context, subscription: Subscription) -> None:
    """Make a subscription notice a removal, without delivering anything."""
    context.client.call("GET", subscription.path)


def _use_subscriptions(
    context: Context, topic: Topic, *actions: Callable[[Context, Subscription], None]
) -> None:
    """Apply some actions to a topic's subscriptions, between two checks."""
    for subscription, action in product(context.model.subscriptions, actions):
        if subscription.reads(topic) and context.random.random() < 0.75:
            action(context, subscription)


@operation(2, Uses.USER | Uses.CONVERGED | Uses.NODES)
def remove_acknowledged(context: Context) -> None:
    """Turn acknowledged retention on until it has taken effect. No pending message may go."""
    model = context.model
    topic = context.choose(
        [one for one in model.live_topics if one.readable and not one.is_compacted]
    )
    if is_drained := context.choose([False, True]):
        for subscription in model.subscriptions:
            context.drain(subscription)
    released = [one for one in topic.readable if _is_released(context, one)]
    for message in released:
        message.removable_by, message.is_released = "retention", True
    topic.has_had_limit = True
    context.configure_topic(topic, retention={"acknowledged": True})
    # Restored progress keeps messages until a pull has passed them, or until a delay ends.
    kept = [
        one
        for one in topic.messages
        if one.is_postponed or (one in topic.readable and one not in released)
    ]
    has_late_start = any(
        one.precedes_start for message in topic.messages for _, one in model.deliveries_of(message)
    )
    if is_drained and not topic.has_had_group and not has_late_start:
        blocked = {one.partition for one in kept}
        await_removal(context, [one for one in released if one.partition not in blocked])
    else:
        context.sleep(_ACKNOWLEDGED_RETENTION_S)
    context.configure_topic(topic, retention={"acknowledged": False})


@operation(1.5, Uses.USER | Uses.CONVERGED | Uses.CLUSTER)
def compact(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.is_compacted])
    for message in topic.readable:
        is_replaced = any(one.key == message.key and one.follows(message) for one in topic.readable)
        if is_replaced and not _is_held(context, message):
            message.removable_by = "compaction"
    context.configure_topic(topic, min_compaction_lag_s=0)
    move_to_tier(context, topic, "cloud" if context.deployment.has_bucket else "disk")
    _reclaim(context)
    context.configure_topic(topic, min_compaction_lag_s=3_600)


@operation(1, Uses.CLUSTER)
def erase(context: Context) -> None:
    """Erase the removed messages from storage, which must not affect the others."""
    if context.deployment.stopped:
        raise NotApplicable
    erased = [one for model in context.models for one in _erasable(model)]
    job = context.admin.call("POST", "/v1/compactions")

    def has_ended() -> bool:
        job.update(context.admin.call("GET", f"/v1/compactions/{job['id']}"))
        return job["state"] != "running"

    try:
        context.wait_until("the compaction ends", has_ended)
    finally:
        context.log(str(job))
    if job["state"] != "completed":
        raise Violation("the compaction is incomplete")
    # The files of real nodes are too large to search in every run.
    if erased and context.deployment.is_simulated:
        _check_erased(context, erased)


def _erasable(model: Model) -> list[Message]:
    """Return the removed messages of which the manual allows no copy to remain."""
    return [
        one
        for topic in model.live_topics
        for one in topic.messages
        if one.removed_by in {"purge", "retention"}
        and not (one.was_dead_lettered or one.is_hole)
        # An interrupted transaction can leave an aborted copy in another partition.
        and (one.key is not None or one.has_idempotency_key or one.removed_by == "purge")
    ]


def _check_erased(context: Context, messages: list[Message]) -> None:
    payloads = re.compile("|".join(re.escape(one.payload) for one in messages).encode())
    deployment = context.deployment
    for node in deployment.running:
        for path in sorted(node.directory.rglob("*")):
            data = b"".join(part for _, part in read_extents(path)) if path.is_file() else b""
            if found := payloads.search(data):
                raise Violation(f"{path} still has {found[0].decode()} after an erasure", "removal")
    if deployment.bucket is not None:
        # A node that was restored from a backup has its own copy under another cluster id.
        cluster_id = deployment.call("GET", "/v1/cluster")["cluster_id"]
        objects = [one for one in cluster_objects(deployment.bucket) if cluster_id in one.parts]
        assert objects
        for payload, path in find_payloads(objects, (one.payload for one in messages)).items():
            raise Violation(f"{path} still has {payload} after an erasure", "removal")


def read_extents(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the position and the bytes of each part of a file that is not a hole."""
    start = 0
    with path.open("rb", buffering=0) as file, suppress(OSError):
        while True:
            start = file.seek(start, os.SEEK_DATA)
            end = file.seek(start, os.SEEK_HOLE)
            yield start, os.pread(file.fileno(), end - start, start)
            start = end


def _is_released(context: Context, message: Message) -> bool:
    """Return True if acknowledged retention may remove a message, because nothing needs it."""
    topic, deliveries = message.topic, list(context.model.deliveries_of(message))
    if any(one.state == "pending" for _, one in deliveries):
        return False
    is_unread = message.offset >= topic.group_offsets.get(message.partition, message.offset + 1)
    # A pattern can delay a removal, but not cause it.
    return not is_unread and any(
        topic.original_name in subscription.config["topics"] and not one.precedes_start
        for subscription, one in deliveries
    )


def _is_kept_for_delay(context: Context, message: Message) -> bool:
    """Return True if limits must keep a pending message, which is delayed or follows one that is."""
    return _is_pending(context, message) and any(
        (one is message or message.follows(one))
        and one.delay_s
        and time.time() < one.published_s + one.delay_s + _DELAY_GRACE_S
        and any(
            delivery.state == "pending" and delivery.holds_delay
            for _, delivery in context.model.deliveries_of(one)
        )
        and not one.removable_by
        for one in message.topic.readable
    )


def _is_pending(context: Context, message: Message) -> bool:
    return any(one.state == "pending" for _, one in context.model.deliveries_of(message))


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
    for node in [context.client.node] if context.client.node else context.deployment.running:
        response = context.admin.request("POST", "/store/compact", node=node)
        if response.is_error and response.json()["code"] != "operation_in_progress":
            raise Violation(f"POST /store/compact failed: {response.text}")


def await_removal(context: Context, messages: list[Message]) -> None:
    def are_removed() -> bool:
        context.observe_removals()
        return all(message.removed_by for message in messages)

    context.wait_until(
        f"{[one.payload for one in messages]} are removed", are_removed, invariant="removal"
    )
