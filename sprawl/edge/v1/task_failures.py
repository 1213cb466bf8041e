"""Report which tasks have failed most. The leaders count, and one record names each listed error."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from sprawl.broker.messages.history_record import HistoryRecord, decode_history
from sprawl.broker.messages.lookup import Position, format_message_id, require_readable
from sprawl.broker.operation_table.job_history import is_purged
from sprawl.broker.operation_table.task_failures import (
    GAPS_MAX,
    CountFailures,
    FailureCounts,
    Tally,
)
from sprawl.broker.subscriptions.access import may_read_history
from sprawl.broker.topics.subscribers import find_subscription
from sprawl.common.api_types import Query
from sprawl.common.features import Feature, require_feature
from sprawl.delivery.state.config import check_name
from sprawl.edge.request import query
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.formats import rfc3339
from sprawl.edge.schemas.task_failures import FailedTask, FailureTotals, TaskFailures
from sprawl.errors import Conflict, NotAllowed, NotFound, SprawlError
from sprawl.limits import (
    FAILURE_ERRORS_MAX,
    FAILURE_SEARCH_S_MAX,
    FAILURE_TASK_ERRORS_MAX,
    FAILURE_TASKS_MAX,
)
from sprawl.security import rights
from sprawl.system.clock import SECOND_NS

_PERIOD_S_MAX: Final = 366 * 86_400
_CONCURRENT_READS: Final = 16


class _Counted(NamedTuple):
    """The failures of a task, and of its most frequent errors in descending order."""

    total: Tally
    errors: list[Tally]


@endpoint(
    "GET /v1/task-failures",
    permission="authenticated",
    errors=("forbidden", "subscription_not_found", "subscription_conflict", "not_available"),
)
async def list_task_failures(
    call: Call,
    subscription: Annotated[
        str, Query("The default is all whose history the caller may read.")
    ] = "",
    task: Annotated[str, Query("Report only this task, with more errors.", query.task_name)] = "",
    period_s: Annotated[int, Meta(ge=1, le=_PERIOD_S_MAX), Query("How far to look back.")] = 3_600,
    limit: Annotated[int, Meta(ge=1, le=FAILURE_TASKS_MAX), Query("Maximum number of tasks.")] = 20,
) -> TaskFailures:
    """List the tasks that have failed most, with their most frequent errors."""
    require_feature(call.view.cluster, Feature.TASK_NAMES, "a report of failures")
    if subscription:
        _check_subscription(call, subscription)
    since_ns = max(0, call.view.now_ns() - period_s * SECOND_NS)
    by_leader: defaultdict[str | None, list[int]] = defaultdict(list)
    for number, slot in enumerate(call.view.cluster.slots()):
        by_leader[slot.leader].append(number)

    async def count(slots: list[int]) -> FailureCounts:
        request = CountFailures(slots, since_ns, subscription or None, task or None)
        try:
            return await call.broker.operations.run(request, call.caller)
        except SprawlError as error:
            return FailureCounts([], 0, [f"a node has not counted its failures ({error.code})"])

    parts = await asyncio.gather(*map(count, by_leader.values()))
    ranked = _merge(parts, FAILURE_TASK_ERRORS_MAX if task else FAILURE_ERRORS_MAX)
    newest = [error.newest for one in ranked[:limit] for error in one.errors]
    records = await _read_records(call, newest)
    gaps = [gap for part in parts for gap in part.gaps]
    if len(records) < len(newest):
        gaps.append("the records of some errors are being removed, or could not be read")
    described = (_describe(one, records) for one in ranked[:limit])
    return {
        "since": rfc3339(since_ns),
        "tasks": [one for one in described if one is not None and task in {"", one["task"]}],
        "omitted_tasks": len(ranked[limit:]) + sum(part.omitted_tasks for part in parts),
        "complete": not gaps,
        "gaps": sorted({*gaps})[:GAPS_MAX],
    }


def _check_subscription(call: Call, name: str) -> None:
    check_name(name)
    if not may_read_history(call.principal, name):
        raise rights.forbidden(call.principal, f"read the history of subscription {name}")
    if (found := find_subscription(call.broker.delivery, name)) is None:
        raise NotFound(f"subscription {name} does not exist", code="subscription_not_found")
    if not found.config.history:
        detail = f"subscription {name} records no failures; turn on its setting history"
        raise Conflict(detail, code="subscription_conflict")


def _merge(parts: Iterable[FailureCounts], errors_max: int) -> list[_Counted]:
    """Add up the counts of the leaders, because a history can have partitions on several."""
    tasks: defaultdict[tuple[int, int], tuple[list[Tally], defaultdict[int, list[Tally]]]]
    tasks = defaultdict(lambda: ([], defaultdict(list)))
    for part in parts:
        for task, total, errors in part.tasks:
            totals, groups = tasks[total.newest[0], task]
            totals.append(total)
            for error, tally in errors:
                groups[error].append(tally)
    counted = (
        _Counted(_sum(totals), sorted(map(_sum, groups.values()), key=_rank)[:errors_max])
        for totals, groups in tasks.values()
    )
    return sorted(counted, key=lambda one: _rank(one.total))


def _sum(tallies: list[Tally]) -> Tally:
    failed, expired, dead, _, _ = zip(*tallies, strict=True)
    return Tally(sum(failed), sum(expired), sum(dead), *max(one[3:] for one in tallies))


def _rank(tally: Tally) -> tuple[int, int, int]:
    return -tally.failed - tally.expired, -tally.dead, -tally.newest_ns


async def _read_records(
    call: Call, positions: list[Position]
) -> dict[Position, HistoryRecord | None]:
    """Return the records that could be read in time. One that the caller may not see is None."""
    records: dict[Position, HistoryRecord | None] = {}
    remaining = iter(positions)

    async def read() -> None:
        for position in remaining:
            try:
                found = await call.broker.storage.search.read(format_message_id(position))
                require_readable(call.engine, call.principal, found)
            except NotAllowed:
                # The history can have jobs of topics that the subscription no longer reads.
                records[position] = None
            except SprawlError:
                continue
            else:
                record = decode_history(found.stored["payload"])
                if record is not None and not is_purged(call.engine, record):
                    records[position] = record

    with suppress(TimeoutError):
        async with asyncio.timeout(FAILURE_SEARCH_S_MAX):
            await asyncio.gather(*(read() for _ in range(_CONCURRENT_READS)))
    return records


def _describe(
    counted: _Counted, records: dict[Position, HistoryRecord | None]
) -> FailedTask | None:
    errors = [(one, record) for one in counted.errors if (record := records.get(one.newest))]
    if not errors:
        return None
    return {
        "subscription": errors[0][1].subscription,
        "task": errors[0][1].task or "",
        **_totals(counted.total),
        "errors": [
            {"error": record.error, "job_id": record.message_id, **_totals(one)}
            for one, record in errors
        ],
    }


def _totals(tally: Tally) -> FailureTotals:
    failed, expired, dead, newest_ns, _ = tally
    return {"failed": failed, "expired": expired, "dead": dead, "last_at": rfc3339(newest_ns)}
