"""The operations that publish, read, lease, settle and locate messages.

The engine serves clients' publishes and reads, and most pulls and acks take a fast path.
"""

from functools import partial
from typing import Any, Final

import msgspec

from sprawl._native import AckRequest, slot_of
from sprawl.broker.messages.publish import publish_local, publish_records_local
from sprawl.broker.messages.read import read_local
from sprawl.broker.operation_table.row import Audit, Execution, Row
from sprawl.broker.operation_table.subscriptions import PATH, subscription_row
from sprawl.broker.operation_table.topics import BY_PARTITION
from sprawl.broker.operations.requests import groups, messages, subscriptions
from sprawl.broker.operations.requests import idempotency_keys as keys
from sprawl.broker.operations.routing import BY_SLOT, BY_SUBSCRIPTION, BY_TOPIC, Route
from sprawl.broker.subscriptions import access
from sprawl.broker.subscriptions.idempotent_pull import pull_key
from sprawl.broker.subscriptions.pull import pull_bytes_max
from sprawl.delivery.rpc.messages import EXTENDING_VERBS
from sprawl.security import rights

_BY_FIRST_QUERY: Final = Route(lambda op, _: op.queries[0][0].slot)


def _check_auto_create(it: Execution, op: messages.PublishRecord | messages.PublishRecords) -> None:
    if rights.may_publish(it.principal, op.topic) and it.broker.engine.topics.get(op.topic) is None:
        rights.require_auto_create(it.principal, op.topic)


async def _publish_record(it: Execution, op: messages.PublishRecord) -> None:
    broker = it.broker
    async with broker.producers.auto_creations.reserve(op.topic):
        await publish_local(broker.engine, broker.disk_waits, op, broker.view.now_ns())


async def _publish_records(
    it: Execution, op: messages.PublishRecords
) -> list[messages.RecordFailure]:
    broker = it.broker
    async with broker.producers.auto_creations.reserve(op.topic):
        return await publish_records_local(
            broker.engine, broker.disk_waits, op, broker.view.now_ns()
        )


async def _pull(it: Execution, op: subscriptions.PullMessages) -> subscriptions.PullResult:
    pulls, has_acked = it.broker.consumers.pulls, op.has_acked or bool(op.ack_ids)
    live, options = pulls.open(
        op.subscription,
        "json",
        op.worker,
        messages_max=op.messages_max,
        bytes_max=pull_bytes_max(op.bytes_max, it.principal),
        lease_s=op.lease_s,
    )
    key = pull_key(op.pull_id, live, it.principal) if live.config.ack == "explicit" else None
    results = b"[]"
    if op.ack_ids:
        # The result of `orjson.dumps` would keep its oversized buffer, up to 1 MB, during the wait.
        results = msgspec.json.encode(
            await it.broker.consumers.acks.execute(live.name, AckRequest.decode("ack", op.ack_ids))
        )
        op.ack_ids.clear()  # Release their memory before the wait.
    if key is None:
        batch = await pulls.pull(live, options, op.wait_s, has_acked=has_acked)
    else:
        batch = await it.broker.consumers.idempotent_pulls.pull(
            live, options, op.wait_s, key, has_acked=has_acked
        )
    if batch and live.config.ack == "auto":
        it.after_response = partial(pulls.confirm_sent, live, options)
    return subscriptions.PullResult(batch, live.config.topics, results, options.is_prefetch)


async def _settle(it: Execution, op: subscriptions.SettleMessages) -> list[str]:
    if op.command.verb in EXTENDING_VERBS:
        it.broker.consumers.pulls.record_extension(
            op.subscription, op.worker, op.command.seconds or 0
        )
    return await it.broker.consumers.acks.execute(op.subscription, AckRequest.decode(*op.command))


async def _explain(
    it: Execution, op: subscriptions.ExplainDelivery
) -> subscriptions.DeliveryStatus:
    broker = it.broker
    broker.delivery.require_local_slot(op.subscription)
    live = broker.delivery.table.get(op.subscription)
    found = await broker.explainer_of(live).explain(op.message_id, op.evidence)
    return access.visible_status(it.principal, broker.engine, found)


async def _inspect_jobs(it: Execution, op: keys.InspectJobs) -> object:
    it.broker.delivery.require_local_slot(op.subscription)
    return await it.broker.producers.key_checks.inspect_jobs(op)


_publish: Final = partial(Row[Any], is_write=True, permission="publish", check=_check_auto_create)
_find: Final = partial(
    Row[Any],
    route=_BY_FIRST_QUERY,
    handler=lambda it, op: it.broker.storage.time_lookup.serve(op),
)

ROWS: Final[tuple[Row[Any], ...]] = (
    _publish(
        messages.PublishRecord,
        Route(lambda op, engine: slot_of(op.topic, op.partition(engine) or 0)),
        _publish_record,
    ),
    _publish(messages.PublishRecords, BY_PARTITION, _publish_records),
    Row(
        messages.ReadPartition,
        BY_PARTITION,
        lambda it, op: read_local(
            it.broker.engine, it.broker.disk_waits, op, it.broker.view.now_ns
        ),
        permission="fetch",
    ),
    Row(
        messages.PutReply,
        BY_TOPIC,
        lambda it, op: it.broker.consumers.replies.put(op.topic, op.reply_id, op.reply, op.author),
        is_write=True,
    ),
    Row(
        messages.PutReplies,
        BY_TOPIC,
        lambda it, op: it.broker.outcomes.replies.put(op.topic, op.replies, op.author),
        is_write=True,
    ),
    _find(messages.FindAppendTimes),
    _find(messages.FindOffsets),
    Row(
        groups.FindOffsetLookups,
        Route(lambda op, _: op.target.slot),
        lambda it, op: it.broker.monitoring.offset_lookups.find(op.clients, op.target.topic_id),
    ),
    subscription_row(
        subscriptions.PullMessages,
        handler=_pull,
        wait_s=lambda op: op.wait_s,
        permission="consume",
        is_routine=True,
        audit=Audit("pull", "POST", f"{PATH}:pull"),
    ),
    subscription_row(
        subscriptions.SettleMessages,
        handler=_settle,
        permission="consume",
        is_routine=True,
        audit=Audit("ack", "POST", f"{PATH}:ack"),
    ),
    Row(
        subscriptions.ExplainDelivery,
        BY_SUBSCRIPTION,
        _explain,
        permission="consume",
        audit=Audit("explain_delivery", "GET", f"{PATH}/messages/{{id}}"),
    ),
    Row(
        keys.CheckKeys,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.producers.key_checks.serve(op),
    ),
    Row(
        keys.CheckCancelled,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.producers.key_checks.check_cancelled(op),
    ),
    Row(
        keys.FindForeignJobs,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.producers.replace_rights.find_foreign_jobs(op),
    ),
    Row(
        keys.FindSettledOffsets,
        BY_SLOT,
        lambda it, op: it.broker.producers.settled_offsets.serve(op),
    ),
    Row(keys.InspectJobs, BY_SUBSCRIPTION, _inspect_jobs),
    Row(
        keys.WithdrawMoved,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.dead_letters.replacements.withdraw_moved(op),
        is_write=True,
    ),
    Row(
        keys.WithdrawCopies,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.dead_letters.replacements.withdraw_copies(op),
        is_write=True,
    ),
    Row(
        keys.FindReplacements,
        Route(lambda op, _: op.slot),
        lambda it, op: it.broker.dead_letters.replacements.find_replacements(op),
    ),
)
