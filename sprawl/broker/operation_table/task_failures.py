"""Count the failures of tasks in the histories that one node leads.

Each leader counts entries of the key index, and returns only hashes, counts and the position of
each group's newest record. The receiving node reads those records with the caller's rights, and
omits the text of a purged job.
"""

import asyncio
from contextlib import aclosing
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct

from sprawl._native import Engine, FailureCounter, topic_id_parse
from sprawl.broker.messages.lookup import Position
from sprawl.broker.operation_table.row import Execution, Row
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.routing import Route
from sprawl.broker.pacing import paced
from sprawl.broker.search.key_index import search_index
from sprawl.broker.subscriptions.access import may_read_history
from sprawl.broker.topics.retention import Retention
from sprawl.client.timestamps import format_timestamp
from sprawl.common.engine_types import PartitionInfo, TopicInfo
from sprawl.delivery.state.config import history_topic
from sprawl.delivery.state.records import Partition
from sprawl.delivery.transactions.records import Slot
from sprawl.limits import (
    FAILURE_GROUPS_MAX,
    FAILURE_SEARCH_S_MAX,
    FAILURE_TASK_ERRORS_MAX,
    FAILURE_TASKS_MAX,
    SLOTS_COUNT,
    TASK_NAME_BYTES_MAX,
)
from sprawl.system.clock import SECOND_NS

GAPS_MAX: Final = 20
"""The number of reasons that an incomplete report gives."""


class Tally(NamedTuple):
    """The counts of three outcomes, and the append time and position of their newest record."""

    failed: int
    expired: int
    dead: int
    newest_ns: int
    newest: Position


class FailureCounts(Struct, frozen=True, array_like=True):
    """The most failed tasks as (hash, total, [(hash of an error's group, tally)]).

    ``gaps`` describes why some failures may be missing.
    """

    tasks: list[tuple[int, Tally, list[tuple[int, Tally]]]]
    omitted_tasks: int
    gaps: list[str]


class CountFailures(Operation[FailureCounts], tag=145, frozen=True):
    """Count the failures in the histories that the caller may read, on the leader of ``slots``."""

    slots: Annotated[list[Slot], Meta(min_length=1, max_length=SLOTS_COUNT)]
    since_ns: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    subscription: str | None
    task: Annotated[str, Meta(max_length=TASK_NAME_BYTES_MAX)] | None


async def _count_failures(it: Execution, op: CountFailures) -> FailureCounts:
    engine, slots = it.broker.engine, set(op.slots)
    gaps = [
        f"the history of subscription {name} is off, or has not recorded some attempts"
        for name, at_ns in it.broker.delivery.metrics.unrecorded_ns.items()
        if at_ns >= op.since_ns
        and op.subscription in {None, name}
        and may_read_history(it.principal, name)
    ]
    names: dict[Partition, str] = {}
    spread_ids: set[int] = set()
    async for name in paced(_subscription_names(it, op.subscription)):
        topic = engine.topics.get(history_topic(name))
        if topic is None or not may_read_history(it.principal, name):
            continue
        topic_id = topic_id_parse(topic["topic_id"]) or 0
        for one in topic["partitions"]:
            if one["slot"] not in slots:
                spread_ids.add(topic_id)
            elif not (engine.has_all_metadata and it.broker.operations.leads(one["slot"])):
                gaps.append(f"the history of subscription {name} is changing its leader")
            else:
                names[topic_id, one["partition"]] = name
                if _may_have_lost_records(engine, topic, one, op.since_ns, it.broker.view.now_ns()):
                    oldest = format_timestamp(
                        (one["oldest_ns"] or it.broker.view.now_ns()) // 1_000_000
                    )
                    gaps.append(
                        f"the history of subscription {name} has lost records before {oldest}"
                    )
    counter = engine.jobs.failure_counter([*names])
    if names:
        gaps += await _search(it, op, counter, names)
    found, omitted = await asyncio.to_thread(
        counter.top, FAILURE_TASKS_MAX, FAILURE_TASK_ERRORS_MAX
    )
    tasks = [
        (task, Tally(*total), [(error, Tally(*one)) for error, one in errors])
        for task, total, errors in found
    ]
    is_cut = any(
        total.newest[0] in spread_ids and len(errors) == FAILURE_TASK_ERRORS_MAX
        for _, total, errors in tasks
    )
    if counter.is_full:
        gaps.append(f"a node has more than {FAILURE_GROUPS_MAX:,} different errors")
    elif is_cut or (omitted and any(topic_id in spread_ids for topic_id, _ in names)):
        gaps.append("rare tasks and errors are undercounted in a history with several partitions")
    return FailureCounts(tasks, omitted, gaps[:GAPS_MAX])


def _subscription_names(it: Execution, wanted: str | None) -> list[str]:
    if wanted is not None:
        return [wanted]
    delivery = it.broker.delivery
    return [*{one.name for one in (*delivery, *delivery.registry.all())}]


def _may_have_lost_records(
    engine: Engine, topic: TopicInfo, partition: PartitionInfo, since_ns: int, now_ns: int
) -> bool:
    """Return True if a limit may have removed records of the period. Purged ones do not count."""
    partition_id = topic_id_parse(topic["topic_id"]) or 0, partition["partition"]
    if partition["low_offset"] <= (engine.purged_below(partition_id) or 0):
        return False
    if (oldest_ns := partition["oldest_ns"]) is not None:
        return oldest_ns > since_ns
    # The age limit empties the history of an idle subscription.
    age_ns = Retention.of(topic["config"]).age_s * SECOND_NS
    return not age_ns or now_ns - age_ns > since_ns


async def _search(
    it: Execution, op: CountFailures, counter: FailureCounter, names: dict[Partition, str]
) -> list[str]:
    """Pass the index entries of the period to a counter, and return the gaps."""
    query, cloud = counter.query(op.task, op.since_ns), it.broker.storage.search.cloud
    try:
        async with asyncio.timeout(FAILURE_SEARCH_S_MAX):
            async with aclosing(
                search_index(it.broker.engine, it.broker.disk_waits, query)
            ) as steps:
                async for _ in steps:
                    pass
            unindexed = await cloud.find_unindexed({*names}, op.since_ns)
    except TimeoutError:
        return [
            f"a node has stopped counting after {FAILURE_SEARCH_S_MAX} s; choose a shorter period"
        ]
    return [
        f"the older history of subscription {names[one]} is only in the cloud tier, without an index"
        for one in unindexed
    ]


ROWS: Final[tuple[Row[Any], ...]] = (
    Row(
        CountFailures,
        Route(lambda op, _: op.slots[0]),
        _count_failures,
        permission="authenticated",
    ),
)
