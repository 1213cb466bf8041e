"""The operations on SQS queues. A queue's topic and subscription are in the same slot."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final, cast

from sprawl.broker.effects.model import Effects
from sprawl.broker.operation_table.row import Audit, Execution, Row
from sprawl.broker.operation_table.topics import put_topic
from sprawl.broker.operations.requests import sqs_queues as requests
from sprawl.broker.operations.requests.topics import PutTopic
from sprawl.broker.operations.routing import BY_SUBSCRIPTION
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import Conflict, NotFound
from sprawl.security import rights
from sprawl.security.acls import AclOperation

_FIFO_DEDUP_WINDOW_S: Final = 300


def _check_describe(it: Execution, op: Any) -> None:
    if not rights.may_describe(it.principal, op.subscription):
        raise rights.forbidden(it.principal, f"use queue {op.subscription!r}")


def _check_create(it: Execution, op: requests.CreateQueueTopic) -> None:
    """Allow whoever could create the topic with a publish, because drivers create their queues."""
    principal, name = it.principal, op.subscription
    may_publish = rights.may_publish(principal, name) and rights.may_auto_create(principal, name)
    if not (may_publish and it.broker.view.settings.auto_create_topics):
        rights.require_topic_change(principal, name, AclOperation.CREATE)
    if not rights.may_consume(principal, name, (name,)):
        raise rights.forbidden(principal, f"create queue {name!r} without the right to consume it")


def _subscription(it: Execution, name: str) -> LiveSubscription | None:
    it.broker.delivery.require_local_slot(name)
    return it.broker.delivery.table.by_name.get(name)


async def _count_recent(it: Execution, live: LiveSubscription, age_ns: int) -> int:
    """Estimate how many messages were sent to a queue in the last ``age_ns``."""
    since_ms = (live.now_ns() - age_ns) // 1_000_000
    positions = await it.broker.delivery.positions.resolve_all(live.name, live.config, "latest")
    ends = {(TopicPartition(*one, slot), since_ms): end for slot, (one, end, _) in positions if end}
    starts = await it.broker.storage.time_lookup.find_offsets(ends)
    return sum(max(end - starts[query], 0) for query, end in ends.items())


async def _count(it: Execution, live: LiveSubscription) -> requests.QueueCounts:
    # A visibility timeout of 0 ends before its timer runs.
    if live.due_ns <= live.now_ns():
        live.expire_leases()
    stats = await it.broker.delivery.stats(live)
    # Unlike `due`, this includes the messages that wait for an earlier one of their FIFO group.
    unleased, delayed = max(stats.backlog - stats.in_flight - stats.dead, 0), stats.scheduled
    if unleased > delayed and (delay_ns := live.config.fifo_delay_ns):
        # The statistics count such a message as blocked, even within the queue's delay.
        delayed = max(delayed, min(await _count_recent(it, live, delay_ns), unleased))
    return requests.QueueCounts(max(unleased - delayed, 0), stats.in_flight, delayed)


async def _describe(it: Execution, op: requests.DescribeQueue) -> requests.QueueDescription:
    live, topic = _subscription(it, op.subscription), it.broker.engine.topics.get(op.subscription)
    config = cast("dict[str, Any]", {} if topic is None else topic["config"])
    topic_id = topic["topic_id"] if topic is not None and config.get("sqs_queue") else None
    queue = None if live is None or live.config.sqs is None else live
    if queue is None and topic_id is None:
        raise NotFound(f"queue {op.subscription} does not exist", code="subscription_not_found")
    return requests.QueueDescription(
        config=None if queue is None else queue.config.document(),
        topic_id=topic_id,
        created_ns=0 if topic is None else topic["created_ns"],
        retention_s=config.get("retention", {}).get("age_s") or 0,
        counts=await _count(it, queue) if queue is not None and op.with_counts else None,
    )


async def _create_topic(it: Execution, op: requests.CreateQueueTopic) -> bool:
    name = op.subscription
    live, topic = _subscription(it, name), it.broker.engine.topics.get(name)
    if live is not None and live.config.sqs is not None:
        return False
    if live is not None or (topic is not None and not topic["config"].get("sqs_queue")):
        kind = "topic" if live is None else "subscription"
        detail = (
            f"a {kind} named {name} exists, but is not an SQS queue; delete it or use another name"
        )
        raise Conflict(detail, code="topic_conflict")
    config: dict[str, object] = {
        "sqs_queue": True,
        "retention": {"age_s": op.retention_s, "acknowledged": True},
        **({"dedup_window_s": _FIFO_DEDUP_WINDOW_S} if name.endswith(".fifo") else {}),
    }
    if topic is None:
        await put_topic(it, PutTopic(name, config, "create"), Effects())
    elif not _has_settings(topic["config"], config):
        # The right to create a topic does not cover the messages that this one still has.
        await it.broker.operations.run(PutTopic(name, config, "update"), it.caller)
    return topic is None


def _has_settings(current: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    return all(
        _has_settings(current[name], value) if isinstance(value, dict) else current[name] == value
        for name, value in wanted.items()
    )


def _check_redrive(it: Execution, op: requests.RedriveLetters) -> None:
    rights.require_publish(it.principal, op.subscription)
    if not rights.may_consume(it.principal, op.queue, (op.queue,)):
        raise rights.forbidden(it.principal, f"move the messages of queue {op.queue!r}")


async def _redrive(it: Execution, op: requests.RedriveLetters) -> list[str]:
    live = it.broker.delivery.table.get(op.subscription)
    if op.queue not in live.dead_letter_topics:
        return []
    return await it.broker.dead_letters.redrives.runner(live).move(op.queue, op.letter_ids)


_row: Final = partial(Row[Any], route=BY_SUBSCRIPTION)

ROWS: Final[tuple[Row[Any], ...]] = (
    _row(
        requests.DescribeQueue,
        handler=_describe,
        permission="authenticated",
        check=_check_describe,
        audit=Audit("get_queue", "POST", "/sqs/{name}"),
    ),
    _row(
        requests.CreateQueueTopic,
        handler=_create_topic,
        is_write=True,
        permission="authenticated",
        check=_check_create,
        audit=Audit("create_queue", "POST", "/sqs/{name}"),
        audit_fields=lambda _: {},
    ),
    _row(
        requests.ReportMoveTask,
        handler=lambda it, op: it.broker.dead_letters.move_tasks.report(op.subscription, op.task),
        permission="consume",
    ),
    _row(
        requests.ListMoveTasks,
        handler=lambda it, op: it.broker.dead_letters.move_tasks.latest(op.subscription),
        permission="describe",
    ),
    _row(
        requests.CancelMoveTask,
        handler=lambda it, op: it.broker.dead_letters.move_tasks.cancel(
            op.subscription, op.task_id
        ),
        permission="consume",
        audit=Audit("cancel_move_task", "POST", "/sqs/{name}"),
        audit_fields=lambda _: {},
    ),
    _row(
        requests.RedriveLetters,
        handler=_redrive,
        is_write=True,
        permission="authenticated",
        check=_check_redrive,
    ),
)
