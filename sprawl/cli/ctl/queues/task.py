"""``sprawlctl task``: report on the tasks of applications."""

from typing import Any
from urllib.parse import urlencode

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import WholeSeconds, output_option
from sprawl.cli.ctl.common.responses import read
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.limits import FAILURE_TASKS_MAX
from sprawl.util.text import without_traceback


class _Error(msgspec.Struct):
    error: str | None
    failed: int
    expired: int
    dead: int
    job_id: str


class _Task(msgspec.Struct):
    subscription: str
    task: str
    failed: int
    expired: int
    dead: int
    errors: list[_Error]


class _Report(msgspec.Struct):
    since: str
    tasks: list[_Task]
    omitted_tasks: int
    gaps: list[str]


@click.group()
def task() -> None:
    """Inspect the tasks of applications."""


@task.command()
@click.argument("subscription", required=False)
@click.option(
    "--since",
    "period_s",
    type=WholeSeconds(),
    default="1h",
    show_default=True,
    help="How far to look back.",
)
@click.option("--task", "name", metavar="NAME", help="Only this task, with more of its errors.")
@click.option(
    "--limit",
    type=click.IntRange(1, FAILURE_TASKS_MAX),
    default=20,
    show_default=True,
    help="Maximum number of tasks.",
)
@with_client
@output_option
async def failures(
    client: Client,
    subscription: str | None,
    period_s: int,
    name: str | None,
    limit: int,
    output: str,
) -> None:
    """Show the tasks that have failed most, with their most frequent errors.

    It covers SUBSCRIPTION, which is APP.QUEUE, or else all whose history you may read. FAILURES
    counts attempts, including expired leases, and DEAD the jobs that became dead letters. Errors
    that differ only in ids or numbers share a row, which shows the latest one.
    """
    query = {"subscription": subscription, "period_s": period_s, "task": name, "limit": limit}
    given = urlencode({field: value for field, value in query.items() if value is not None})
    response = await client.get(f"/v1/task-failures?{given}")
    report = read(response, _Report)
    if output in {"json", "ndjson"}:
        out.record(read(response, dict[str, Any]), output)
    else:
        rows = [row for one in report.tasks for row in _rows(one)]
        scope = "" if subscription else " in the histories that you may read"
        out.rows(
            rows, output, if_empty=f"no recorded failures of tasks since {report.since}{scope}"
        )
    if report.omitted_tasks:
        out.print_stderr(
            f"stopped at --limit {limit}; {report.omitted_tasks} more tasks have failed"
        )
    for gap in report.gaps:
        out.print_stderr(f"warning: the report is incomplete: {gap}")


def _rows(found: _Task) -> list[dict[str, object]]:
    """Return a row for each listed error of a task, and one for its remaining failures."""
    errors: list[tuple[int, int, str, str | None]] = [
        (one.failed + one.expired, one.dead, _describe(one), one.job_id) for one in found.errors
    ]
    others = found.failed + found.expired - sum(one[0] for one in errors)
    dead = found.dead - sum(one[1] for one in errors)
    if others or dead:
        errors.append((others, dead, "(other errors)", None))
    names = {"task": found.task, "subscription": found.subscription}
    columns = "failures", "dead", "error", "latest_job"
    return [{**names, **dict(zip(columns, one, strict=True))} for one in errors]


def _describe(group: _Error) -> str:
    if group.error is not None:
        return without_traceback(group.error)
    return "(lease expired)" if group.expired and not group.failed else "(no reason)"
